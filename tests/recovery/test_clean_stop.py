"""SIGTERM to any server loses nothing. If that is impossible, the server still ends, and says what is lost."""

from __future__ import annotations

import re
import signal
import threading
from collections.abc import Iterator
from itertools import count as counter
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.server.jobs.durability.clean_stop import STOP_TIMEOUT_S
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.processes.servers import Servers, kill
from tests.support.storage.file_size_limit import resource_limit
from tests.support.workloads.counting import ONE, connect, count, in_thread, total

ROWS = {"t": (range(8), -np.ones((8, 1)))}


def leave_after(address: str, pushes: int, **settings: Any) -> None:
    """Make pushes that are in no snapshot, and leave the job running."""
    with connect(address, "job", mode="async", steps=None, **settings) as server:
        for _ in zip(range(pushes), server.steps(), strict=False):
            server.push(ONE)


@pytest.mark.ci
@pytest.mark.exhaustive
@pytest.mark.parametrize("order", [(1, 2, 0), (0, 1, 2), (2, 0, 1)])
@pytest.mark.parametrize("durability", ["snapshot", "log"])
def test_servers_can_be_stopped_in_any_order(cluster: Cluster, order: tuple[int, ...], durability: str) -> None:
    servers = Servers(cluster, 3, keep=True)
    leave_after(servers.addresses, 100, durability=durability)
    assert [servers.stop(partition) for partition in order] == [0, 0, 0]
    for partition in order:
        servers.start(partition)
    assert total(servers.addresses, "job") == 100
    assert "gone back" not in cluster.logs()


@pytest.mark.long
def test_servers_can_be_stopped_all_at_once(cluster: Cluster) -> None:
    servers = Servers(cluster, 3, keep=True)
    for day in range(1, 5):
        leave_after(servers.addresses, 10)
        processes = [control.process for control in servers.controls]
        for process in processes[day:] + processes[:day]:
            process.terminate()
        assert [process.wait(DEADLINE_S) for process in processes] == [0, 0, 0]
        for partition in range(3):
            servers.start(partition)
        assert total(servers.addresses, "job") == 10 * day


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sync", "async", "ssp"])
@pytest.mark.parametrize("count", [1, 3])
def test_in_a_rolling_restart_the_reader_of_a_stream_takes_every_step_once(
    cluster: Cluster, mode: str, count: int
) -> None:
    servers, is_over, pushes = Servers(cluster, count, keep=True), threading.Event(), [0, 0]

    def read_stream(rank: int, stream: Iterator[int]) -> None:
        settings = {"workers": 2, "rank": rank, "mode": mode, "steps": None, "repeat": False}
        with connect(servers.addresses, "job", tables={"t": ps.Table(1)}, **settings) as server:
            for step in server.steps():
                assert step == next(stream)
                server.pull(rows={"t": range(8)})
                server.push(ONE | ROWS)
                pushes[rank] += 1
                if is_over.is_set() and not rank:
                    server.stop()

    readers = [in_thread(read_stream, rank, counter()) for rank in range(2)]
    for partition in [*range(count), *reversed(range(count))]:
        before = min(pushes)
        until(lambda: min(pushes) > before + 20 or any(each.done() for each in readers), "more pushes")  # noqa: B023
        assert servers.stop(partition) == 0
        servers.start(partition)
    is_over.set()
    for reader in readers:
        reader.result(DEADLINE_S)
    theta = ps.read(servers.addresses, "job")
    # The stop may have come before the last push of rank 1.
    expected = {pushes[0]} if mode == "sync" else {sum(pushes), sum(pushes) - 1}
    assert len(values := {*theta["w"], *theta["t.rows"].ravel()}) == 1
    assert values <= expected
    assert "gone back" not in cluster.logs()


@pytest.mark.long
@pytest.mark.parametrize(("stopped", "frozen"), [(1, 0), (0, 1), (1, 2)])
def test_a_server_ends_although_another_is_frozen_and_says_what_is_not_saved(
    cluster: Cluster, stopped: int, frozen: int
) -> None:
    servers = Servers(cluster, 3, keep=True)
    leave_after(servers.addresses, 100)
    servers.controls[frozen].process.send_signal(signal.SIGSTOP)
    process = servers.controls[stopped].process
    process.terminate()
    assert process.wait(STOP_TIMEOUT_S + 10) == 1
    said = cluster.logs()
    assert re.search(r"job \w+ has reached version 100, but the updates after version 0 are not saved", said)
    if frozen:
        assert f"partition {frozen} at {servers.controls[frozen].address} did not answer within 15 s" in said


@pytest.mark.long
@pytest.mark.parametrize("full", [0, 1])
def test_a_follower_says_that_a_full_disk_has_prevented_the_last_snapshot(cluster: Cluster, full: int) -> None:
    servers = Servers(cluster, 2, keep=True)
    ones = np.ones(100_000)
    with connect(servers.addresses, "job", init={"w": 0 * ones}, mode="async", steps=None) as server:
        next(server.steps())
        with ps.Client(servers.addresses) as client:
            client.checkpoint()
        server.push({"w": -ones})
    resource_limit(servers.controls[full].process.pid, 100_000)
    assert servers.stop(1) == 1
    log = (cluster.folder / "0-server.log").read_text()
    assert re.search(r"reached version 1, but the updates after version 0 are not saved: .*File too large", log)


@pytest.mark.long
def test_a_follower_can_stop_without_a_job_without_a_coordinator_and_after_the_end(cluster: Cluster) -> None:
    servers = Servers(cluster, 2, keep=True)
    assert servers.stop(1) == 0
    servers.start(1)
    assert count(servers.addresses, "job")[1] == 5
    assert [servers.stop(1), servers.stop(0)] == [0, 0]
    servers.start(1)
    assert servers.stop(1) == 0


@pytest.mark.long
@pytest.mark.parametrize(("count", "durability"), [(1, "snapshot"), (2, "snapshot"), (2, "log")])
def test_steps_without_data_are_saved_too(cluster: Cluster, count: int, durability: str) -> None:
    servers, steps = Servers(cluster, count, keep=True), []
    with connect(servers.addresses, "job", mode="async", durability=durability, repeat=False) as server:
        for step in server.steps():
            steps.append(step)
            if step in (1, 3):
                assert servers.stop(count - 1) == 0
                servers.start(count - 1)
            server.push(None if step in (1, 2) else ONE)
    assert (steps, total(servers.addresses, "job")) == ([0, 1, 2, 3, 4], 3)


@pytest.mark.long
@pytest.mark.parametrize("killed", [0, 2])
@pytest.mark.parametrize("is_saved", [False, True])
def test_after_the_crash_of_another_server_a_follower_says_whether_updates_are_lost(
    cluster: Cluster, killed: int, is_saved: bool
) -> None:
    servers = Servers(cluster, 3, keep=True)
    leave_after(servers.addresses, 20)
    if is_saved:
        with ps.Client(servers.addresses) as client:
            client.checkpoint()
    kill(servers.controls[killed].process)
    if killed:
        until(lambda: "trying to reach all servers again" in cluster.logs(), "several attempts to connect")
    assert servers.stop(1) == (0 if is_saved else 1)
    assert ("has reached version 20, but" in cluster.logs()) != is_saved
