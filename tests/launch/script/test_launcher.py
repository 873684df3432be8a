"""`paramserver launch` with scripts that need no PyTorch, and the variables of other launchers."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.client.connection.client import Client
from paramserver.launch.script.launcher import Launcher
from paramserver.launch.script.presence import keep_open
from paramserver.launch.script.ranks import Group, find_group
from paramserver.wire.errors import JobFailed, RunInUse, ScriptFailed
from paramserver.wire.job.schema import LOOP_TASK, Job
from tests.processes.cluster import listens, subprocess_env, until


def start(folder: Path, code: str, *arguments: str) -> subprocess.Popen[str]:
    (folder / "train.py").write_text(f"import os, sys, time\nrank = os.environ['LOCAL_RANK']\n{code}", encoding="utf-8")
    command = [sys.executable, "-m", "paramserver.cli", "launch", "--processes", "2", "--listen", "127.0.0.1:0"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    return subprocess.Popen([*command, "train.py", *arguments], cwd=folder, env=subprocess_env(), text=True, **pipes)


@pytest.mark.long
def test_an_error_in_a_hidden_process_ends_all_processes_and_is_shown_once(tmp_path: Path) -> None:
    code = "if rank == '1':\n    raise KeyError(sys.argv[1:])\ntime.sleep(600)"
    launch = start(tmp_path, code, "--insecure", "--help")
    _, errors = launch.communicate(timeout=100)
    assert launch.returncode == 1
    assert errors.count("Traceback") == errors.count("KeyError: ['--insecure', '--help']") == 1
    assert "process 1 ended with exit status 1" in errors
    assert "restarted" not in errors
    (log,) = tmp_path.glob("runs/train-*/logs/process-1.log")
    assert "KeyError" in log.read_text(encoding="utf-8")


@pytest.mark.long
def test_ctrl_c_ends_everything(tmp_path: Path) -> None:
    launch = start(tmp_path, "open(f'pid-{os.getpid()}', 'w')\ntime.sleep(600)")
    until(lambda: len([*tmp_path.glob("pid-*")]) == 2, "both processes")
    address = (tmp_path / "runs/train/logs/server.address").read_text(encoding="utf-8")
    with pytest.raises(RunInUse, match="another command"), Launcher((), 0, tmp_path / "runs/train"):
        pass
    with Client(address) as client:
        client.submit(Job.from_dict({"task": {"use": LOOP_TASK}, "data": {"source": LOOP_TASK}, "train": {"steps": 9}}))
    with Launcher(["sleep", "600"], 1, server=address) as other_machine:
        until(lambda: other_machine._has_seen_no_stop, "the other machine to connect")
        launch.send_signal(signal.SIGINT)
        with pytest.raises(JobFailed, match="stopped: Ctrl-C"):
            other_machine.wait()
    _, errors = launch.communicate(timeout=100)
    assert (launch.returncode, errors.splitlines()[-1]) == (
        130,
        "interrupted; the same command continues from the saved state",
    )
    assert not listens(address)
    assert not [file for file in tmp_path.glob("pid-*") if Path("/proc", file.name[4:]).exists()]


def test_a_process_that_is_killed_every_time_is_not_restarted_forever(tmp_path: Path) -> None:
    command = ["sh", "-c", "echo $LOCAL_RANK $OMP_NUM_THREADS; kill -9 $$"]
    with (
        Launcher(command, 1, tmp_path, server="127.0.0.1:1", first_number=5, restarts=2) as launcher,
        pytest.raises(ScriptFailed, match="all its 2 restarts"),
    ):
        launcher.wait()
    log = tmp_path / "logs" / os.uname().nodename / "process-5.log"
    assert log.read_text(encoding="utf-8") == "5 1\nprocess 5 was killed by signal 9\n" * 3


@pytest.mark.long
def test_the_server_runs_until_the_last_rank_finishes(monkeypatch: pytest.MonkeyPatch) -> None:
    with Launcher((), 0, name="rank 0") as launcher:
        assert keep_open(launcher.address, "rank 1", 600) is not None
        # Each pause of `wait` lets one rank finish. Rank 2 reports only at its end.
        ranks = ["rank 2", "rank 1"]
        monkeypatch.setattr(launcher, "check", lambda: ranks and keep_open(launcher.address, ranks.pop()))
        launcher.wait(expected=["rank 1", "rank 2"])
        assert not ranks


@pytest.mark.parametrize(
    ("environment", "group"),
    [
        ({}, None),
        ({"SLURM_PROCID": "0", "SLURM_NTASKS": "4"}, None),
        ({"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "1"}, None),
        ({"SLURM_PROCID": "3", "SLURM_STEP_NUM_TASKS": "4"}, Group(3, 4, False, "", 50051)),
        ({"RANK": "1", "WORLD_SIZE": "4", "MASTER_ADDR": "a", "MASTER_PORT": "29500"}, Group(1, 4, False, "a", 29501)),
        ({"RANK": "0", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "a"}, Group(0, 2, True, "", 50051)),
        ({"JOB_COMPLETION_INDEX": "0"}, Group(0, 0, False, "", 50051)),
    ],
)
def test_a_process_trains_alone_only_if_it_was_started_alone(environment: dict[str, str], group: Group | None) -> None:
    assert find_group(environment) == group
