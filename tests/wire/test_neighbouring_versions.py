"""Processes of adjacent versions train together, in whichever order they are upgraded."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import paramserver as ps
from tests.support.processes.accountants import Accountants, tables
from tests.support.processes.accounting_worker import SHARDS, STEPS
from tests.support.processes.cluster import Cluster, until
from tests.support.processes.servers import kill, start

ROOT = Path(__file__).parents[2]

SUBMIT = """
import json, sys
import paramserver as ps
from paramserver.wire.job.schema import ServerSection
assert ServerSection().keep_something == 5
client = ps.Client(sys.argv[1])
print(client.submit(ps.Job.from_dict(json.loads(sys.argv[2])), "j"))
"""


def next_version(folder: Path) -> list[str]:
    """Make a copy of the package with an extra job key and an extra message field."""
    shutil.copytree(ROOT / "src/paramserver", folder / "paramserver", ignore=shutil.ignore_patterns("__pycache__"))
    job = folder / "paramserver/wire/job/schema.py"
    text = job.read_text(encoding="utf-8")
    for section in ("Server", "Train", "Data"):
        before = re.search(rf"class {section}Section\(Section\):\n.*?\n(?=    \w+:|    #:)", text, re.DOTALL)
        assert before is not None
        text = text.replace(before[0], f"{before[0]}    keep_something: int = 5\n")
    job.write_text(text, encoding="utf-8")
    proto = folder / "paramserver/v1/paramserver.proto"
    text = (ROOT / "protos/paramserver/v1/paramserver.proto").read_text(encoding="utf-8")
    for message in ("Join", "Welcome", "JobStarted", "SubmitRequest", "StatusResponse", "Push"):
        assert f"\nmessage {message} {{\n" in text
        text = text.replace(f"\nmessage {message} {{\n", f"\nmessage {message} {{\n  string something_new = 1000;\n")
    proto.write_text(text, encoding="utf-8")
    root = str(folder)
    command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{root}", f"--python_out={root}", str(proto)]
    subprocess.run(command, check=True)
    return [root]


@pytest.mark.long
def test_nothing_is_lost_whichever_process_is_upgraded_first(cluster: Cluster, tmp_path: Path) -> None:
    newer = next_version(tmp_path / "newer")
    # An old server with an old worker gets a job from a new client.
    control = start(cluster)
    workers = Accountants(cluster, control.address, "accounting_loop.py")
    job = tables("log")
    job["task"]["use"], job["data"]["source"] = "accounting_loop.py:Sums", "accounting_loop.py:rows"
    cluster.version = newer
    submitted = cluster.popen("-c", SUBMIT, control.address, ps.Job.from_dict(job).to_json())
    until(lambda: submitted.poll() is not None, "the new client")
    assert submitted.returncode == 0, cluster.logs()
    # A worker is upgraded, then the server.
    control.when(lambda s: s.version > 30)
    workers.replace("w0")
    control.when(lambda s: s.version > 60)
    kill(control.process)
    control = start(cluster, control.address)
    # An old client returns, and an old worker joins the new server.
    cluster.version = []
    workers.replace("w1")
    with ps.Client(control.address) as client:
        assert ps.Job.from_json(client.status().job_json).server.durability == "log"
        assert next(iter(client.watch())).total_steps == STEPS
    # The upgrade is rolled back.
    control.when(lambda s: s.version > 120)
    kill(control.process)
    control = start(cluster, control.address)
    last = control.finish()
    assert (last.state, last.version) == ("done", SHARDS * STEPS), last.reason
    workers.end()
    workers.check(control.theta()["sum"])
