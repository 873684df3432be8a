"""`paramserver launch` with scripts that need no PyTorch."""

from __future__ import annotations

import json
import shutil
import signal
from pathlib import Path

import pytest

import paramserver as ps
from paramserver.wire.security.keys import RUN_VARIABLE
from tests.support.processes.cluster import DEADLINE_S, Cluster, listens, until
from tests.support.processes.forked import Process

pytestmark = pytest.mark.long

WAITS = "open(f'pid-{os.getpid()}', 'w')\nwhile not os.path.exists('go'):\n    time.sleep(0.01)"


def start(cluster: Cluster, code: str, *words: str) -> Process:
    (cluster.folder / "train.py").write_text(
        f"import os, sys, time\nrank = os.environ['PARAMSERVER_LOCAL_RANK']\n{code}"
    )
    return cluster.start("cli", "launch", "--processes", "2", *(words or ["train.py"]))


def wait_for_processes(cluster: Cluster) -> Path:
    until(lambda: len([*cluster.folder.glob("pid-*")]) == 2, "both processes")
    return cluster.folder / "runs/train"


def test_options_after_the_script_are_its_own_and_its_output_stays_in_the_run_directory(cluster: Cluster) -> None:
    launch = start(cluster, "print('got', sys.argv[1:])\nsys.exit(7)", "train.py", "--insecure", "--help")
    assert launch.wait(DEADLINE_S) == 7, cluster.logs()
    (run,) = cluster.folder.glob("runs/train-*")
    assert "got ['--insecure', '--help']" in (run / "logs/output.log").read_text()
    assert json.loads((run / "result.json").read_text())["status"] == "failed"


def test_a_run_has_its_own_key_on_loopback_and_ctrl_c_ends_everything(cluster: Cluster) -> None:
    launch = start(cluster, WAITS)
    address = (wait_for_processes(cluster) / "logs/server.address").read_text()
    assert address.startswith("127.0.0.1:")
    with ps.Client(address) as colleague, pytest.raises(ps.RequestError, match="has a different key"):
        colleague.status()
    launch.send_signal(signal.SIGINT)
    assert launch.wait(DEADLINE_S) == 130, cluster.logs()
    assert not listens(address)
    assert not [file for file in cluster.folder.glob("pid-*") if Path("/proc", file.name[4:]).exists()]


def test_a_run_whose_directory_is_deleted_continues_with_the_same_key(cluster: Cluster) -> None:
    launch = start(cluster, WAITS)
    key = (run := wait_for_processes(cluster)) / "logs/server.address.key"
    before = key.read_text()
    shutil.rmtree(run.rename(run.with_name("gone")))
    until(key.exists, "the new directory")
    assert key.read_text() == before
    (cluster.folder / "go").touch()
    assert launch.wait(DEADLINE_S) == 0, cluster.logs()
    assert json.loads((run / "result.json").read_text())["status"] == "done"


def test_the_first_machine_stays_for_a_worker_that_is_cut_off_at_the_end(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    launch = start(cluster, WAITS)
    address = wait_for_processes(cluster) / "logs/server.address"
    monkeypatch.setenv(RUN_VARIABLE, f"@{address}.key")
    added = cluster.start("worker", "--server", f"@{address}", "--once", "--accept-code")
    until(lambda: len([*cluster.folder.glob("pid-*")]) == 3, "the added process")
    added.send_signal(signal.SIGSTOP)
    (cluster.folder / "go").touch()
    until(lambda: "the server stays" in cluster.logs() or launch.poll() is not None, "the end of the job")
    added.send_signal(signal.SIGCONT)
    assert (added.wait(DEADLINE_S), launch.wait(DEADLINE_S)) == (0, 0), cluster.logs()


def test_only_saved_states_stay_in_the_state_directory(cluster: Cluster) -> None:
    assert start(cluster, "").wait(DEADLINE_S) == 0, cluster.logs()
    state = cluster.folder / "runs/train/state"
    (state / "jobs.json").write_text("a list that a server would refuse")
    (planted := state / "waiting-1.snapshot").touch()
    assert start(cluster, "").wait(DEADLINE_S) == 0, cluster.logs()
    assert not planted.exists()
