"""Processes of adjacent versions train together, in whichever order they are upgraded."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import paramserver as ps
from tests.support.processes.accountants import Accountants
from tests.support.processes.accounting_worker import SHARDS, STEPS
from tests.support.processes.cluster import Cluster, until
from tests.support.processes.servers import kill, start
from tests.support.protocol import FILES, PROTOS
from tests.support.workloads.regression import data, job

ROOT = Path(__file__).parents[2]

SUBMIT = """
import json, sys
import paramserver as ps
from paramserver.wire.job.schema import ServerSection
assert ServerSection().new_server_key == 5
client = ps.Client(sys.argv[1])
print(client.submit(ps.Job.from_dict(json.loads(sys.argv[2])), job_id="j"))
"""


def next_version(folder: Path) -> list[str]:
    """Make a copy of the package with an extra job key and an extra message field."""
    shutil.copytree(ROOT / "src/paramserver", folder / "paramserver", ignore=shutil.ignore_patterns("__pycache__"))
    job = folder / "paramserver/wire/job/schema.py"
    text = job.read_text(encoding="utf-8")
    for section in ("Server", "Train", "Data"):
        before = re.search(rf"class {section}Section\(SettingsSection\):\n.*?\n(?=    \w+:|    #:)", text, re.DOTALL)
        assert before is not None
        text = text.replace(
            before[0], f"{before[0]}    new_{section.lower()}_key: int = setting(5, RESULT, JOB, SERVER)\n"
        )
    job.write_text(text, encoding="utf-8")
    protos = {folder / file.relative_to(PROTOS): file.read_text(encoding="utf-8") for file in FILES}
    for message in ("Join", "Welcome", "JobStarted", "SubmitRequest", "OpenProgramRequest", "StatusResponse", "Push"):
        opening = f"\nmessage {message} {{\n"
        (proto,) = (file for file, text in protos.items() if opening in text)
        protos[proto] = protos[proto].replace(opening, f"{opening}  string something_new = 1000;\n")
    for proto, text in protos.items():
        proto.write_text(text, encoding="utf-8")
    root = str(folder)
    command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{root}", f"--python_out={root}", *map(str, protos)]
    subprocess.run(command, check=True)
    return [root]


@pytest.mark.long
def test_nothing_is_lost_whichever_process_is_upgraded_first(cluster: Cluster, tmp_path: Path) -> None:
    newer = next_version(tmp_path / "newer")
    # An old server with an old worker gets a job from a new client.
    control = start(cluster)
    data(cluster.folder)
    cluster.workers(control, "old")
    cluster.version = newer
    submitted = cluster.popen("-c", SUBMIT, control.address, ps.Job.from_dict(job(train__steps=2)).to_json())
    until(lambda: submitted.poll() is not None, "the new client")
    assert submitted.returncode == 0, cluster.logs()
    assert control.finish().state == "done"
    # An old program starts. One of its workers is upgraded, then the server.
    cluster.version = []
    cluster.gate.hold(STEPS // 3)
    workers = Accountants(cluster, control.address, "accounting_loop.py", SHARDS)
    until(control.running, "the program's job")
    cluster.version = newer
    control.when(lambda s: s.version > 30)
    workers.replace("w0")
    cluster.gate.hold(STEPS // 2)
    control.when(lambda s: min(s.clock) > STEPS // 3)
    kill(control.process)
    control = start(cluster, control.address)
    # An old client returns, and an old worker joins the new server.
    cluster.version = []
    workers.replace("w1")
    with ps.Client(control.address) as client:
        assert ps.Job.from_json(client.status().job_json).server.durability == "log"
        assert next(iter(client.watch())).total_steps == STEPS
    # The upgrade is rolled back.
    cluster.gate.hold(STEPS - 1)
    control.when(lambda s: min(s.clock) > STEPS // 2)
    kill(control.process)
    control = start(cluster, control.address)
    cluster.gate.open()
    last = control.finish()
    assert (last.state, last.version) == ("done", SHARDS * STEPS), last.reason
    workers.end()
    workers.check(control.theta()["sum"])
