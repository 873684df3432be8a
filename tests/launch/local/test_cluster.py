"""Local processes must not outlive their parent."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import psutil
import pytest

from paramserver import Client, Job, JobFailed, RequestError
from paramserver.launch.local.cluster import LocalCluster, OneJobCluster, check_counts
from paramserver.wire.security.keys import INSECURE, KEY_VARIABLE, new_key, own_key, use_key_for
from tests.support.jobs import make_job
from tests.support.processes.cluster import has_ended, until
from tests.support.workloads.counting import in_thread

pytestmark = pytest.mark.usefixtures("new_interpreters")

#: Would train for hours.
LONG = """
task.use = "linear_regression"
data.source = "builtin:linear"
train.steps = 100_000_000
"""


def pids_of(folder: Path) -> dict[str, list[int]]:
    """Return the servers and workers that were started with paths in `folder`."""
    found: dict[str, list[int]] = {"paramserver.launch.local.server": [], "paramserver.worker.job_process": []}
    for entry in Path("/proc").iterdir():
        try:
            command = (entry / "cmdline").read_bytes().decode().split("\0") if entry.name.isdigit() else []
        except OSError:
            continue
        for module, pids in found.items():
            if module in command and any(str(folder) in part for part in command):
                pids.append(int(entry.name))
    return found


def wait_until_gone(pids: list[int], timeout_s: float = 10.0) -> None:
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            until(partial(has_ended, psutil.Process(pid)), f"the end of process {pid}", timeout_s)


def start_training(folder: Path) -> tuple[subprocess.Popen[str], list[int]]:
    """Start `paramserver train` as a shell would, and return once it trains with a server and two workers."""
    (folder / "job.toml").write_text(LONG)
    command = [sys.executable, "-m", "paramserver.cli", "train", "job.toml", "--run", str(folder / "run")]
    command += "--workers", "2"
    parent = subprocess.Popen(command, cwd=folder, stderr=subprocess.PIPE, text=True, env=environment())
    assert parent.stderr is not None
    seen = []
    for line in parent.stderr:
        seen.append(line)
        if line.startswith("train"):
            break
    found = pids_of(folder)
    assert {module: len(pids) for module, pids in found.items()} == {
        "paramserver.launch.local.server": 1,
        "paramserver.worker.job_process": 2,
    }, "".join(seen)
    return parent, [pid for pids in found.values() for pid in pids]


def train_with(folder: Path, workers: int, act: Callable[[], None]) -> None:
    """Train with child processes of this process, and act at every update once they train."""
    (folder / "job.toml").write_text(LONG)
    cluster = OneJobCluster(workers, folder, folder, restarts=0)
    with cluster, Client(cluster.address) as client:
        client.submit(Job.from_toml(folder / "job.toml"))
        for update in client.watch(check=cluster.check):
            if update.points:
                act()


def environment() -> dict[str, str]:
    """Let child processes import the same modules as this one, installed or not."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(path for path in sys.path if path)}


@pytest.fixture(autouse=True)
def _importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", environment()["PYTHONPATH"])


@pytest.mark.long
@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGKILL, -9)])
def test_no_process_is_left_however_training_ends(tmp_path: Path, number: int, status: int) -> None:
    parent, children = start_training(tmp_path)
    parent.send_signal(number)
    _, errors = parent.communicate(timeout=20)
    assert parent.returncode == status
    assert "Traceback" not in errors
    if number != signal.SIGKILL:
        how = f"interrupted; to continue the run in {tmp_path / 'run'}, run the same command again"
        assert errors.splitlines()[-1] == how
    if number == signal.SIGKILL:
        wait_until_gone(children)
    assert not any(pids_of(tmp_path).values())
    if number != signal.SIGKILL:
        assert json.loads((tmp_path / "run" / "result.json").read_text())["status"] == "interrupted"


@pytest.mark.long
def test_child_processes_do_not_receive_the_terminals_ctrl_c(tmp_path: Path) -> None:
    sessions: dict[int, int] = {}

    def note_and_stop() -> None:
        sessions.update((pid, os.getsid(pid)) for pids in pids_of(tmp_path).values() for pid in pids)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        train_with(tmp_path, 1, note_and_stop)
    assert len(sessions) == 2
    assert list(sessions) == list(sessions.values())


@pytest.mark.long
def test_an_exception_leaves_no_process_behind_not_even_a_stopped_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paramserver.launch.local.processes.STOP_GRACE_S", 0.2)

    def freeze_one_and_fail() -> None:
        os.kill(pids_of(tmp_path)["paramserver.worker.job_process"][0], signal.SIGSTOP)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        train_with(tmp_path, 2, freeze_one_and_fail)
    assert not any(pids_of(tmp_path).values())


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "message"),
    [
        ("paramserver.launch.local.server", "server was killed by signal 9"),
        ("paramserver.worker.job_process", r"worker-0 was killed by signal 9"),
    ],
)
def test_a_run_without_its_server_or_without_any_worker_fails_with_the_log(
    tmp_path: Path, module: str, message: str
) -> None:

    def kill() -> None:
        for pid in pids_of(tmp_path)[module]:
            os.kill(pid, signal.SIGKILL)

    with pytest.raises(JobFailed, match=message) as caught:
        train_with(tmp_path, 2, kill)
    assert "INFO" in str(caught.value)


def test_a_server_that_fails_to_start_is_reported_with_its_last_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("PYTHONNOUSERSITE", "1")
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.exit('no fun today')")
    with pytest.raises(JobFailed, match=r"(?s)server ended with exit status 1.*no fun today"):
        LocalCluster(1, tmp_path, tmp_path).__enter__()


def test_a_server_that_is_killed_before_it_listens_is_restarted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    (tmp_path / "sitecustomize.py").write_text("import os; os.remove(__file__); os.kill(os.getpid(), 9)")
    with LocalCluster(0, tmp_path, servers=2) as cluster, Client(cluster.address) as client:
        assert not client.status().job_id
    assert "server-1 was killed by signal 9; it is restarted" in caplog.text


def test_a_permanently_dead_worker_is_not_waited_for(tmp_path: Path) -> None:
    cluster = LocalCluster(2, tmp_path, tmp_path, restarts=0)
    alive, dead = (SimpleNamespace(name=str(alive), alive=alive, started_at=0.0) for alive in (True, False))
    cluster._workers = cast(Any, [alive, dead])
    answers = [0, 0, 1]
    client: Any = SimpleNamespace(status=lambda: SimpleNamespace(workers=[None] * answers.pop(0)))
    cluster.wait_for_workers(client)
    assert answers == []


@pytest.mark.parametrize("workers", [0, -1])
def test_a_cluster_without_workers_is_refused(workers: int) -> None:
    with pytest.raises(RequestError, match=f"workers is {workers}"):
        check_counts(workers)


@pytest.mark.long
def test_a_local_cluster_needs_no_arguments() -> None:
    job = make_job(train={"steps": 3})
    with LocalCluster() as cluster, Client(cluster.address) as client:
        client.submit(job)
        *_, last = client.watch()
    assert last.status.state == "done"


@pytest.mark.long
@pytest.mark.parametrize(("servers", "users_key"), [(1, new_key()), (2, INSECURE)], ids=["key", "insecure"])
def test_local_processes_accept_only_their_own_key(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, servers: int, users_key: str
) -> None:
    monkeypatch.setenv(KEY_VARIABLE, users_key)
    with LocalCluster(1, tmp_path, servers=servers) as cluster:
        with Client(cluster.address) as client:
            cluster.wait_for_workers(client)
            client.submit(make_job(train={"steps": 3}, server={"servers": servers}))
            assert [*client.watch()][-1].status.state == "done"
            client.pull()
        # Another client has at most the user's key.
        address = cluster.servers[0]
        use_key_for(address, "")
        with Client(address) as stranger, pytest.raises(RequestError, match=r"a different key|with its key"):
            stranger.status()
        # The user's other programs find the key beside the address.
        with Client(f"@{tmp_path}/{'server' if servers == 1 else 'server-0'}.address") as owner:
            assert owner.status().state == "done"
    assert own_key(address) == own_key()
    assert not [*tmp_path.glob("*.key")]


SPAWNING = """
import multiprocessing
import paramserver as ps

def work(address, rank):
    with ps.connect(address, "mean", init={"w": [0.0, 0.0]}, workers=2, rank=rank, steps=1, learning_rate=1) as server:
        for _ in server.steps():
            server.push({"w": [-rank, -1]})

if __name__ == "__main__":
    # The pool is older than the cluster, so it can inherit nothing from it.
    with multiprocessing.get_context("spawn").Pool(2) as pool, ps.LocalCluster(workers=0, servers=2) as cluster:
        pool.starmap(work, [(cluster.address, 0), (cluster.address, 1)])
        print(ps.read(cluster.address, "mean")["w"])
"""


@pytest.mark.ci
def test_spawned_processes_find_all_servers_and_the_key_by_the_address(tmp_path: Path) -> None:
    (tmp_path / "spawning.py").write_text(SPAWNING)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PARAMSERVER", "XDG"))}
    command = [sys.executable, "-W", "error", tmp_path / "spawning.py"]
    done = subprocess.run(command, env=environment | {"HOME": str(tmp_path)}, capture_output=True, timeout=60)
    assert (done.stdout, done.stderr) == (b"[0.5 1. ]\n", b"")


def test_a_cluster_has_no_address_before_its_start_and_starts_only_once() -> None:
    cluster = LocalCluster(workers=0)
    with pytest.raises(RequestError, match=r"call its start\(\)"):
        Client(cluster.address)
    with Client(cluster.start().address) as client:
        assert client.jobs() == []
    cluster.stop()
    with pytest.raises(RequestError, match="create a new LocalCluster"):
        cluster.start()


def test_a_cluster_refuses_to_outlive_the_thread_that_starts_it() -> None:
    cluster = LocalCluster(workers=0)
    with pytest.raises(RequestError, match="in the main thread"):
        in_thread(cluster.start).result()
    cluster.stop()
