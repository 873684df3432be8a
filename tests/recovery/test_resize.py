"""A run resumes on a different number of servers after its processes were killed."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from paramserver.snapshots.files import newest_snapshots, stored_partitions
from paramserver.wire.errors import JobError, StateError
from tests.support.processes import forked
from tests.support.processes.cluster import DEADLINE_S, Cluster, subprocess_env, until
from tests.support.processes.servers import Servers
from tests.support.workloads.table_project import LOGGED, SYNC, write_project

TRAIN = "train", "job.toml", "--run", "run"


def saved_steps(folder: Path, servers: int) -> int:
    snapshots = newest_snapshots(folder / "run/state")
    return snapshots[0].finished_steps if len(snapshots) == servers else -1


def reported_steps(folder: Path) -> int:
    history = folder / "run/history.jsonl"
    lines = history.read_text().split("\n")[:-1] if history.exists() else []
    return max((json.loads(line)["step"] for line in lines), default=0)


def _has_ended(pid: int) -> bool:
    try:
        is_zombie = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] == "Z"
        return is_zombie and len(os.listdir(f"/proc/{pid}/task")) == 1
    except OSError:
        return True


def kill_with_children(program: subprocess.Popen[bytes]) -> None:
    """Kill a run so that none of its servers can take a last snapshot."""
    program.send_signal(signal.SIGSTOP)
    files = Path(f"/proc/{program.pid}/task").glob("*/children")
    children = [int(pid) for file in files for pid in file.read_text().split()]
    for child in children:
        with suppress(ProcessLookupError):
            os.kill(child, signal.SIGKILL)
    # A server holds the lock on its directory until its last thread has ended. The stopped parent keeps the ids valid.
    until(lambda: all(map(_has_ended, children)), "the end of the killed processes")
    program.kill()
    program.wait()


def train_and_kill(folder: Path, servers: int, is_logged: bool) -> None:
    """Train more steps on this many servers, and record in the file `first` which steps must not be lost."""
    before = reported_steps(folder)
    command = [sys.executable, "-m", "paramserver.cli", *TRAIN, "--workers", "1", "--servers", str(servers)]
    with (folder / "said.txt").open("wb") as said:
        program = forked.Forked(command, cwd=folder, env=subprocess_env(), stdout=said, stderr=said)

    def has_trained() -> bool:
        assert program.poll() is None, (folder / "said.txt").read_text()
        return (reported_steps(folder) if is_logged else saved_steps(folder, servers)) > before + 10

    try:
        until(has_trained, "ten more steps", 90)
    finally:
        kill_with_children(program)
    assert stored_partitions(folder / "run/state") == servers
    if is_logged:
        assert saved_steps(folder, servers) <= before + 2
    (folder / "first").write_text(str(before + 5 if is_logged else saved_steps(folder, servers)))


@pytest.mark.long
@pytest.mark.parametrize("text", [SYNC, pytest.param(LOGGED, marks=pytest.mark.long)], ids=["sync", "log"])
def test_a_killed_run_resumes_on_a_different_number_of_servers_with_identical_parameters(
    tmp_path: Path, text: str
) -> None:
    job = write_project(tmp_path, text)
    undisturbed = ps.train(job, workers=0)
    (tmp_path / "slow").touch()
    for servers in (1, 3, 2):
        train_and_kill(tmp_path, servers, is_logged=text == LOGGED)
    (tmp_path / "slow").unlink()
    result = ps.train(job, workers=1, servers=1, run=tmp_path / "run")
    assert result.theta_sha256 == undisturbed.theta_sha256
    assert [point.loss for point in result.history] == [point.loss for point in undisturbed.history]
    if text == SYNC:
        assert [each.loss for each in result.validations] == [each.loss for each in undisturbed.validations]
    assert not [*(tmp_path / "run").glob(".state*"), *(tmp_path / "run/state").glob("server-*")]


@pytest.mark.long
def test_a_different_number_of_running_servers_resumes_from_the_clients_snapshot_copy(cluster: Cluster) -> None:
    folder = cluster.folder
    undisturbed = ps.train(write_project(folder, SYNC), workers=0)
    (folder / "slow").touch()
    for count in (2, 3):
        before = max(0, saved_steps(folder, 2))
        servers = Servers(cluster, count)
        workers = servers.workers("w")
        client = cluster.start("cli", *TRAIN, "--server", servers.coordinator.address, "--servers", str(count))
        until(lambda: saved_steps(folder, count) > before, "a copy")  # noqa: B023
        if count == 2:
            for process in (client, *workers, *(control.process for control in servers.controls)):
                process.kill()
                process.wait()
            (folder / "first").write_text(str(saved_steps(folder, 2)))
    (folder / "slow").unlink()
    assert client.wait(DEADLINE_S) == 0, cluster.logs()
    assert json.loads((folder / "run/result.json").read_text())["theta_sha256"] == undisturbed.theta_sha256


def files_in(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*.safetensors")}


@pytest.mark.long
def test_incomplete_state_is_refused_and_nothing_is_deleted(cluster: Cluster) -> None:
    folder, state = cluster.folder, cluster.folder / "run/state"
    job = write_project(folder, SYNC)
    settings = {"steps": 5, "workers": 1, "run": folder / "run"}
    ps.train(job, servers=2, **settings)
    saved = files_in(state)
    for part, arguments in (("server-0", ()), ("server-1", ()), ("server-1", ("--partition", "1/3"))):
        process = cluster.start("server", "--listen", "127.0.0.1:0", "--state", str(state / part), *arguments)
        assert process.wait(DEADLINE_S) == 2
    assert cluster.logs().count("was saved by 2 servers, but this server is one of") == 3
    assert files_in(state) == saved
    shutil.rmtree(state / "server-1")
    with pytest.raises(StateError, match=r"server-0 has version 5, .*server-1 has no parameters; nothing was deleted"):
        ps.train(job, servers=1, **settings | {"steps": 9})
    assert files_in(state)


@pytest.mark.long
@pytest.mark.parametrize("optimizer", [pytest.param("lbfgs", marks=pytest.mark.long), "adam"])
def test_a_finished_run_is_extended_on_a_different_number_of_servers(tmp_path: Path, optimizer: str) -> None:
    """Its last validation was an extra one, which the longer job must undo on every server."""
    x = np.random.default_rng(0).normal(size=(100, 5)) * [1, 2, 4, 8, 16]
    data = x, np.sin(x).sum(axis=1)
    settings = {"validation": data, "validate_every": 2, "optimizer": optimizer, "batch_size": 0, "standardize": False}
    ps.train("linear_regression", data, steps=3, workers=1, servers=2, run=tmp_path / "run", **settings)
    longer = ps.train("linear_regression", data, steps=6, workers=1, servers=3, run=tmp_path / "run", **settings)
    undisturbed = ps.train("linear_regression", data, steps=6, workers=0, **settings)
    assert longer.theta_sha256 == undisturbed.theta_sha256
    assert [each.loss for each in longer.validations] == [each.loss for each in undisturbed.validations]


def test_a_job_that_needs_whole_gradients_stays_on_one_server(tmp_path: Path) -> None:
    job, run = (
        write_project(tmp_path, SYNC.replace(":Model", ":Dense").replace(", table_max_age = 8", "")),
        tmp_path / "run",
    )
    ps.train(job, steps=5, refuse_norm=1e3, workers=0, run=run)
    saved = files_in(run)
    with pytest.raises(JobError, match=r"refuse_norm = 1000 needs whole gradients.*or one server"):
        ps.train(job, steps=9, refuse_norm=1e3, servers=2, run=run)
    assert files_in(run) == saved
