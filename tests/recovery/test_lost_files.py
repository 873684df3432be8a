"""Real servers lose no result to a missing or unreadable file, and every reader learns of a fallback."""

from __future__ import annotations

import shutil
from functools import partial
from itertools import islice
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from paramserver.server.storage.skipped import skipped_files
from paramserver.snapshots.files import snapshot_files
from paramserver.snapshots.snapshot import read_metadata
from tests.support.processes.cluster import Cluster, until
from tests.support.processes.servers import Servers, kill
from tests.support.storage.disk_faults import flip, missing, unreadable
from tests.support.workloads.counting import ONE, connect, count, total

FALLBACK = "lost the updates that it had saved after version 3"


def state_of(cluster: Cluster, partition: int) -> Path:
    return cluster.folder / f"state-{partition}"


def push_and_save(servers: Servers, pushes: int, durability: str = "snapshot") -> None:
    with connect(servers.addresses, "job", mode="async", steps=None, durability=durability) as server:
        for _ in islice(server.steps(), pushes):
            server.push(ONE)
    with ps.Client(servers.addresses) as client:
        client.checkpoint()


def wait_for_reason(servers: Servers, text: str) -> None:
    until(lambda: text in servers.coordinator.status().partitions[0].state, f"the coordinator to say {text!r}")


@pytest.mark.parametrize("fault", [missing, unreadable])
def test_the_servers_wait_for_a_file_of_a_running_coordinator(cluster: Cluster, fault: type) -> None:
    servers = Servers(cluster, 2, keep=True)
    count(servers.addresses, "job")
    newest = snapshot_files(state_of(cluster, 0))[-1]
    with fault(newest):
        servers.kill(1)
        wait_for_reason(servers, newest.name)
    assert total(servers.addresses, "job") == 5


@pytest.mark.parametrize("partition", [0, 1])
def test_the_servers_wait_if_one_directory_is_an_older_copy(cluster: Cluster, partition: int) -> None:
    servers = Servers(cluster, 2, keep=True)
    state = state_of(cluster, partition)
    push_and_save(servers, 3)
    until(lambda: [*state.glob("newest-3-*")], "the confirmation")
    older = shutil.copytree(state, cluster.folder / "older")
    push_and_save(servers, 4)
    until(lambda: [*state_of(cluster, 1).glob("newest-7-*")], "the confirmation")
    for copy, aside in [(older, "newer"), (cluster.folder / "newer", "older")]:
        kill(servers.controls[partition].process)
        state.rename(cluster.folder / f"{aside}.moving")
        copy.rename(state)
        (cluster.folder / f"{aside}.moving").rename(cluster.folder / aside)
        servers.start(partition)
        if copy == older:
            wait_for_reason(servers, "all servers had saved version 7")
    assert total(servers.addresses, "job") == 7


@pytest.mark.parametrize(("count", "partition"), [(1, 0), (2, 0), (2, 1)])
def test_a_fallback_keeps_what_it_skips_and_warns_every_reader(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, count: int, partition: int
) -> None:
    servers = Servers(cluster, count, keep=True)
    for pushes in (3, 4):
        push_and_save(servers, pushes)
    kill(servers.controls[partition].process)
    newest = [snapshot_files(state_of(cluster, each))[-1] for each in range(count)]
    flip(newest[partition])
    servers.start(partition)
    assert total(servers.addresses, "job") == 3
    assert FALLBACK in caplog.text

    push_and_save(servers, 6)
    assert [[file.name for file in skipped_files(each.parent)] for each in newest] == [[each.name] for each in newest]
    servers.kill(0)
    with ps.Client(servers.addresses) as client:
        servers.coordinator.when_open()
        client.stop()
    # The warning outlasts a restart, later updates and the next job.
    with connect(servers.addresses, "next") as server:
        server.pull()
    caplog.clear()
    with ps.Client(servers.addresses) as client:
        assert client.pull("job")[0]["w"][0] == 9
    assert FALLBACK in caplog.text


@pytest.mark.long
def test_a_damaged_snapshot_that_the_log_makes_up_for_leaves_no_warning(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    servers = Servers(cluster, 2, keep=True)
    for pushes in (3, 4):
        push_and_save(servers, pushes, "log")
    kill(servers.controls[1].process)
    flip(snapshot_files(state_of(cluster, 1))[-1])
    servers.start(1)
    assert total(servers.addresses, "job") == 7
    servers.kill(1)
    assert total(servers.addresses, "job") == 7
    assert "fell back" not in caplog.text


def test_a_run_directory_keeps_the_warning_of_a_fallback(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As on a busy machine, a run checks after every step whether a snapshot is due.
    monkeypatch.setattr("paramserver.training.in_process.client.UPDATE_INTERVAL_S", 0)
    x = np.linspace(-1, 1, 20).reshape(-1, 1)
    train = partial(ps.train, "linear_regression", (x, 2 * x[:, 0]), run=tmp_path / "run", workers=0, optimizer="sgd")
    train(steps=3)
    train(steps=6)
    files = snapshot_files(tmp_path / "run" / "state")
    assert [read_metadata(file)["engine"]["version"] for file in files] == [3, 6]
    flip(files[-1])
    for read in (partial(train, steps=9), partial(train, steps=9), partial(ps.load, tmp_path / "run")):
        caplog.clear()
        read()
        assert "the job fell back to an older snapshot" in caplog.text
