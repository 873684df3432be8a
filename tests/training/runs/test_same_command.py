"""However a run was started or interrupted, the same command resumes it and gives identical parameters."""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from paramserver.wire.security.keys import KEY_VARIABLE, new_key
from tests.support.interruptions import PACE, interrupt_and_repeat, saved_steps
from tests.support.processes.cluster import DEADLINE_S, Cluster, until

STEPS = 500

MODEL = f"""{PACE}
import numpy as np

class Line:
    def init(self, rng, batch):
        return {{"w": rng.normal(size=batch.x.shape[1])}}

    def loss_and_grad(self, params, batch):
        pace(batch.place[2] if batch.n > 1 else None)
        error = batch.x @ params["w"] - batch.y
        return float(np.mean(error**2)), {{"w": 2 * error @ batch.x / batch.n}}
"""

SETTINGS = {"steps": STEPS, "optimizer": "adam", "batch_size": 16, "shards": 2, "snapshot_every_s": 0.1}

#: Model and data exist only in the program.
SCRIPT = f"""{MODEL}
import paramserver as ps

rows = np.load("rows.npz")
ps.train(Line(), (rows["x"], rows["y"]), run="run", **{SETTINGS}, WHERE)
"""

JOB = f"""
task.use = "line.py:Line"
data = {{ source = "rows.npz", batch_size = 16, shards = 2 }}
train.steps = {STEPS}
optimizer.name = "adam"
server.snapshot_every_s = 0.1
"""

CLI = (sys.executable, "-m", "paramserver.cli")


def write_project(folder: Path) -> None:
    x = np.random.default_rng(0).normal(size=(100, 3))
    np.savez(folder / "rows.npz", x=x, y=np.sin(x).sum(axis=1))
    (folder / "line.py").write_text(MODEL)
    (folder / "job.toml").write_text(JOB)


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("undisturbed")
    write_project(folder)
    return ps.train(ps.Job.from_toml(folder / "job.toml"), workers=0).theta_sha256


@pytest.mark.long
@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL], ids=lambda how: how.name)
@pytest.mark.parametrize("way", ["in process", "workers", "command", "server", "paramserver launch"])
def test_the_same_command_resumes_with_identical_parameters(
    cluster: Cluster, undisturbed: str, way: str, how: signal.Signals
) -> None:
    folder = cluster.folder
    write_project(folder)
    # A job that is scheduled again may find a new home folder, and so a new key.
    first, second = {}, {KEY_VARIABLE: new_key()}
    command = [*CLI, "train", "job.toml", "--run", "run"]
    if way in ("in process", "workers"):
        (folder / "train.py").write_text(SCRIPT.replace("WHERE", f"workers={2 * (way == 'workers')}"))
        command = [sys.executable, "train.py"]
    elif way == "command":
        command += "--workers", "0"
    elif way == "server":
        control = cluster.server("127.0.0.1:0", "--state", "state")
        cluster.workers(control, "w0")
        command, second = [*command, "--server", control.address], {}
    else:
        command, first = [*CLI, "launch", "--run", "run", "job.toml"], {"RANK": "0", "WORLD_SIZE": "1"}
    result = interrupt_and_repeat(folder, command, how, first, first | second)
    assert (result["status"], result["theta_sha256"]) == ("done", undisturbed)
    steps = [json.loads(line)["step"] for line in (folder / "run/history.jsonl").read_text().splitlines()]
    assert steps == list(range(1, STEPS + 1))


@pytest.mark.long
@pytest.mark.parametrize("client_dies", [False, True])
def test_a_server_that_lost_its_disk_resumes_from_the_clients_snapshot_copy(
    cluster: Cluster, undisturbed: str, client_dies: bool
) -> None:
    folder = cluster.folder
    write_project(folder)
    (folder / "slow").touch()
    control = cluster.server("127.0.0.1:0", "--state", "state")
    cluster.workers(control, "w0")
    command = "train", "job.toml", "--server", control.address, "--run", "run"
    client = cluster.start("cli", *command)
    until(lambda: saved_steps(folder / "run") > 2, "a copy")
    for process in (client, control.process)[not client_dies :]:
        process.kill()
        process.wait()
    (folder / "continued").touch()
    (folder / "slow").unlink()
    cluster.server(control.address, "--state", "empty")
    if client_dies:
        client = cluster.start("cli", *command)
    assert client.wait(DEADLINE_S) == 0, cluster.logs()
    assert json.loads((folder / "run/result.json").read_text())["theta_sha256"] == undisturbed
    assert len((folder / "run/history.jsonl").read_text().splitlines()) == STEPS
