"""`paramserver launch` gives the result of a script that runs alone."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest

from paramserver.cli.status_json import summary
from paramserver.client.progress.view import View
from paramserver.training.client import Client
from paramserver.wire.errors import RequestError
from tests.support.processes.cluster import Cluster, listens, until
from tests.support.scripts.held_steps import POINTS
from tests.support.scripts.runner import Scripts, launch_env

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

# Each test starts PyTorch several times.
pytestmark = pytest.mark.timeout(400)


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> str:
    return Scripts(tmp_path_factory.mktemp("alone")).script(POINTS).result()


def is_first(pid: int) -> bool:
    """Return whether a process is the one that begins as the main process."""
    return psutil.Process(pid).environ()["PARAMSERVER_LOCAL_RANK"] == "0"


@pytest.mark.ci
def test_launch_restarts_a_process_and_a_server_that_has_lost_its_disk(tmp_path: Path, alone: str) -> None:
    command = [sys.executable, "-m", "paramserver.cli", "launch", "--processes", "2", "--listen", "127.0.0.1:0"]
    environment = launch_env() | {"DISTURB": ",".join(f"wait update {step}" for step in (1, 11, 15, 18))}
    output, errors, server = tmp_path / "output", tmp_path / "errors", f"@{tmp_path}/runs/points/logs/server.address"
    with output.open("w") as stdout, errors.open("w") as stderr:
        launch = subprocess.Popen([*command, POINTS], cwd=tmp_path, env=environment, stdout=stdout, stderr=stderr)

    def waiting(step: int) -> list[int]:
        assert launch.poll() is None, errors.read_text(encoding="utf-8")
        return [int(mark.name.rpartition("-")[2]) for mark in tmp_path.glob(f"wait-{step}-*")]

    try:
        (main,) = until(lambda: [*filter(is_first, waiting(1))], "the first process", 100)
        with Client(server, 100) as client:
            until(lambda: len(client.status().workers) == 2, "the second process", 100)
            (tmp_path / "go-1").touch()
            until(lambda: len(waiting(11)) == 2, "step 11")
            os.kill(main, signal.SIGKILL)
            until(lambda: len({worker.pid for worker in client.status().workers} - {main}) == 2, "the restart", 100)
            (tmp_path / "go-11").touch()
            until(lambda: len(waiting(15)) == 2, "step 15")
            # Not deleted, because the launcher would create it again meanwhile.
            (tmp_path / "runs").rename(tmp_path / "lost")
            until(lambda: "has lost the job" in errors.read_text(encoding="utf-8"), "the loss to be noticed")
            (tmp_path / "go-15").touch()
            # One process may find the new server first. The other one then restarts its script.
            until(lambda: waiting(18) and "part 18" in output.read_text(encoding="utf-8"), "step 18", 100)
            status = client.status()
            assert (View(status).model, summary(status)["step"], summary(status)["steps"]) == ("points.py", 19, None)
            until(lambda: client.status().durability.endswith(" is saved"), "a saved state")
            with pytest.raises(RequestError, match="has no parameters"):
                client.pull()
        (tmp_path / "go-18").touch()
        launch.wait(100)
    finally:
        launch.kill()
        launch.wait()
    lines = output.read_text(encoding="utf-8").splitlines()
    assert launch.returncode == 0, errors.read_text(encoding="utf-8")
    assert [line for line in lines if line.startswith("result")] == [f"result {alone}"]
    epochs = [line.split() for line in lines if line.startswith("epoch")]
    assert [(words[1], words[-1]) for words in epochs] == [(str(epoch), "True") for epoch in range(4)]
    assert "was killed by signal 9; it is restarted (1 of 20)" in errors.read_text(encoding="utf-8")
    assert "durability" not in (tmp_path / "runs/points/logs/server.log").read_text(encoding="utf-8")
    assert not listens(client.address)


def start(cluster: Cluster, name: str, *command: str | Path, **variables: str) -> subprocess.Popen[bytes]:
    """Start Python in the folder of a test. Its output goes to the file `name`."""
    with (cluster.folder / name).open("w") as output:
        options: dict[str, Any] = {"cwd": cluster.folder, "env": launch_env() | variables, "stdout": output}
        cluster.processes.append(subprocess.Popen([sys.executable, *command], stderr=subprocess.STDOUT, **options))
    return cluster.processes[-1]


def waiting_at(folder: Path, step: int) -> list[int]:
    return [int(mark.name.rpartition("-")[2]) for mark in folder.glob(f"wait-{step}-*")]


@pytest.mark.long
def test_a_process_that_has_missed_steps_catches_up_and_takes_part(scripts: Scripts, alone: str) -> None:
    folder, waits = scripts.folder, ",".join(f"wait update {step}" for step in (1, 8, 25, 30, 35))
    launch = start(scripts, "output", "-m", "paramserver.cli", "launch", "--processes", "2", POINTS, DISTURB=waits)
    (main,) = until(lambda: [*filter(is_first, waiting_at(folder, 1))], "the first process", 100)
    with Client(f"@{folder}/runs/points/logs/server.address") as client:

        def others() -> set[int]:
            return {worker.pid for worker in client.status().workers} - {main}

        (frozen,) = until(others, "the second process", 100)
        (folder / "go-1").touch()
        until(lambda: len(waiting_at(folder, 8)) == 2, "step 8", 100)
        os.kill(frozen, signal.SIGSTOP)
        (folder / "go-8").touch()
        until(lambda: waiting_at(folder, 25), "step 25", 100)
        os.kill(frozen, signal.SIGCONT)
        (folder / "go-25").touch()
        until(lambda: frozen in waiting_at(folder, 30), "step 30", 100)
        (folder / "go-30").touch()
        until(lambda: frozen in waiting_at(folder, 35), "step 35", 100)
        assert {worker.pid for worker in client.status().workers if worker.shards} == {main, frozen}
    (folder / "go-35").touch()
    status, output = launch.wait(100), (folder / "output").read_text(encoding="utf-8")
    assert (status, output.count(f"result {alone}")) == (0, 1), output
    assert {*waiting_at(folder, 25)} == {main, frozen}


@pytest.mark.long
def test_ranks_share_one_run_even_if_one_starts_after_its_end(scripts: Scripts, alone: str) -> None:
    def rank(number: int) -> subprocess.Popen[bytes]:
        variables = {"SLURM_PROCID": str(number), "SLURM_STEP_NUM_TASKS": "3"}
        return start(scripts, f"rank-{number}", POINTS, DISTURB="wait update 1,wait update 20", **variables)

    folder, early = scripts.folder, [rank(1), rank(0)]
    until(lambda: waiting_at(folder, 1), "the first step", 200)
    with Client(f"@{folder}/runs/points/logs/server.address") as client:
        until(lambda: len(client.status().workers) == 2, "both ranks", 100)
    for step in (1, 20):
        (folder / f"go-{step}").touch()
    assert [each.wait(100) for each in early] == [0, 0]
    assert f"result {alone}" in (folder / "rank-0").read_text(encoding="utf-8")
    assert not listens(client.address)
    assert rank(2).wait(100) == 0, (folder / "rank-2").read_text(encoding="utf-8")
    assert len(waiting_at(folder, 20)) == 2
