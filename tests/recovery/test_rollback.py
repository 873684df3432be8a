"""What survives if a follower fails, and who says that θ has gone back."""

from __future__ import annotations

import re
from itertools import islice
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.pull_push.calls import Calls
from paramserver.snapshots.files import snapshot_files
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.processes.servers import Servers, kill, partitioned
from tests.support.storage.disk_faults import flip
from tests.support.storage.file_size_limit import resource_limit
from tests.support.workloads.counting import ONE, connect, count, in_thread, total
from tests.support.workloads.partition_job import slow_job

pytestmark = pytest.mark.long

#: Large enough for `resource_limit` to stop a snapshot, but not a server's output.
ONES = np.ones(100_000)


def push(servers: Servers, pushes: int, **settings: Any) -> None:
    with connect(servers.addresses, "job", init={"w": 0 * ONES}, mode="async", steps=None, **settings) as server:
        for _ in islice(server.steps(), pushes):
            server.push({"w": -ONES})


def checkpoint(servers: Servers) -> None:
    with ps.Client(servers.addresses) as client:
        client.checkpoint()


def rollbacks(text: str) -> list[tuple[int, int]]:
    """Return the two versions in each warning."""
    found = re.findall(r"WARNING.* has gone back from version (\d+) to the saved version (\d+)", text)
    return [(int(lost), int(saved)) for lost, saved in found]


@pytest.mark.parametrize("killed", [0, 1])
@pytest.mark.parametrize(("durability", "kept"), [("snapshot", 3), ("log", 7)])
def test_a_killed_server_keeps_the_last_snapshot_or_the_log(
    cluster: Cluster, killed: int, durability: str, kept: int
) -> None:
    servers = Servers(cluster, 2, keep=True)
    push(servers, 3, durability=durability)
    checkpoint(servers)
    push(servers, 4, durability=durability)
    servers.kill(killed)
    assert total(servers.addresses, "job") == kept
    assert rollbacks(cluster.logs()) == ([(7, 3)] if kept < 7 else [])


def test_with_a_full_disk_on_a_follower_training_continues_and_the_last_snapshot_stays(cluster: Cluster) -> None:
    servers = Servers(cluster, 2, keep=True)
    push(servers, 3)
    checkpoint(servers)
    resource_limit(servers.controls[1].process.pid, 100_000)
    push(servers, 2)
    with pytest.raises(ps.RequestError, match="File too large"):
        checkpoint(servers)
    push(servers, 2)
    assert total(servers.addresses, "job") == 7
    servers.kill(1)
    assert total(servers.addresses, "job") == 3


@pytest.mark.parametrize(("durability", "kept"), [("snapshot", 3), ("log", 7)])
def test_a_damaged_snapshot_on_a_follower_is_replaced_by_the_one_before_it_and_the_log(
    cluster: Cluster, durability: str, kept: int
) -> None:
    servers = Servers(cluster, 2, keep=True)
    for pushes in (3, 4):
        push(servers, pushes, durability=durability)
        checkpoint(servers)
    kill(servers.controls[1].process)
    newest = snapshot_files(cluster.folder / "state-1")[-1]
    newest.write_bytes(newest.read_bytes()[:-1])
    servers.start(1)
    assert total(servers.addresses, "job") == kept
    assert rollbacks(cluster.logs()) == ([(7, 3)] if kept < 7 else [])


@pytest.mark.parametrize(("count", "killed"), [(1, 0), (2, 0), (2, 1)])
def test_the_server_and_the_client_of_a_job_warn_with_both_versions(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, count: int, killed: int
) -> None:
    servers = Servers(cluster, count, keep=True)
    servers.workers("a")
    cluster.gate.hold(4)
    servers.coordinator.submit(partitioned(slow_job(cluster, train__steps=12, server__snapshot_every_s=3600), count))
    with ps.Client(servers.addresses) as client:
        watching = in_thread(lambda: [*client.watch()])
        servers.coordinator.when(lambda status: status.version == 4)
        checkpoint(servers)
        cluster.gate.hold(9)
        servers.coordinator.when(lambda status: status.version == 9)
        servers.kill(killed)
        cluster.gate.open()
        assert watching.result(DEADLINE_S)[-1].state == "done"
    assert rollbacks(cluster.logs()) == rollbacks(caplog.text) == [(9, 4)]


@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize(("count", "killed"), [(1, 0), (2, 1)])
def test_a_program_that_cannot_repeat_steps_gets_an_exception(
    cluster: Cluster, mode: str, count: int, killed: int
) -> None:
    servers, steps = Servers(cluster, count, keep=True), []

    def loop() -> None:
        with connect(servers.addresses, "job", mode=mode, repeat=False) as server:
            for step in server.steps():
                steps.append(step)
                if step == 1:
                    checkpoint(servers)
                if step == 3:
                    servers.kill(killed)
                server.push(ONE)

    with pytest.raises(ps.RolledBack, match="from version 3 to the saved version 1"):
        loop()
    assert steps == [0, 1, 2, 3]
    assert total(servers.addresses, "job") == 1


def test_a_rank_gets_the_exception_even_if_only_pushes_of_another_rank_are_lost(cluster: Cluster) -> None:
    servers = Servers(cluster, 2, keep=True)
    settings = {"mode": "async", "workers": 2, "steps": None, "repeat": False}
    with pytest.raises(ps.RolledBack, match="from version 5 to the saved version 0"):  # noqa: PT012, SIM117
        with connect(servers.addresses, "job", **settings) as idle:
            next(idle.steps())
            checkpoint(servers)
            with connect(servers.addresses, "job", rank=1, **settings) as busy:
                for _ in islice(busy.steps(), 5):
                    busy.push(ONE)
            servers.kill(1)
            idle.push(ONE)


@pytest.mark.parametrize("durability", ["snapshot", "log"])
def test_a_restarted_rank_gets_the_exception_if_only_an_earlier_empty_push_is_lost(
    cluster: Cluster, durability: str
) -> None:
    servers = Servers(cluster, 1, keep=True)
    settings = {"mode": "async", "steps": None, "durability": durability, "repeat": False}
    with connect(servers.addresses, "job", **settings) as server:
        next(server.steps())
        checkpoint(servers)
        server.push(None)
    server = connect(servers.addresses, "job", **settings)
    assert next(server.steps()) == 1
    # The version stays the same, and this connection has no confirmed push to lose.
    servers.kill(0)
    with pytest.raises(ps.RolledBack, match="saved version 0, so the next step is step 0"), server:  # noqa: PT012
        server.push(ONE)
        next(server.steps())


def test_a_crash_after_the_last_push_raises_when_the_program_leaves(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    server = connect(servers.addresses, "job", mode="async", steps=None, repeat=False)
    next(server.steps())
    checkpoint(servers)
    server.push(ONE)
    servers.kill(0)
    until(lambda: total(servers.addresses, "job") == 0, "the server")
    with pytest.raises(
        ps.RolledBack, match=r"lost the push of step 0 in a crash.* from version 1 to the saved version 0"
    ):
        server.close()


def test_with_the_log_a_crash_raises_nothing(cluster: Cluster) -> None:
    servers, steps = Servers(cluster, 2, keep=True), []
    with connect(servers.addresses, "job", mode="async", durability="log", repeat=False) as server:
        for step in server.steps():
            steps.append(step)
            if step in (1, 3):
                servers.kill(step // 2)
            server.push(ONE)
    assert (steps, total(servers.addresses, "job")) == ([0, 1, 2, 3, 4], 5)


def test_a_rank_that_returns_first_hears_of_the_rollback_from_a_later_one(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    settings = {"mode": "async", "workers": 2, "steps": None, "repeat": False}
    early = connect(servers.addresses, "job", **settings)
    early_steps = early.steps()
    next(early_steps)
    checkpoint(servers)
    late = connect(servers.addresses, "job", rank=1, **settings)
    for step in late.steps():
        if step == 5:
            break
        late.push(ONE)
    servers.kill(0)
    # θ passes the lost version, while the only worker that has seen it is still computing.
    for _ in range(10):
        early.push(ONE)
        next(early_steps)
    message = "from version 5 to the saved version 0"
    with pytest.raises(ps.RolledBack, match=message), late:
        late.push(ONE)
    with pytest.raises(ps.RolledBack, match=message), early:
        early.push(ONE)
    assert rollbacks(cluster.logs()) == [(5, 0)]


def test_a_failed_job_that_is_resumed_from_an_earlier_version_says_so(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    push(servers, 3, absent_s=2)
    until(lambda: servers.coordinator.status().state == "failed", "the job to fail without workers")
    with ps.Client(servers.addresses) as client:
        client.resume("job")
    assert rollbacks(cluster.logs()) == [(3, 0)]


def test_a_failed_job_that_is_resumed_after_another_job_says_so(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    push(servers, 2, absent_s=3)
    checkpoint(servers)
    push(servers, 3, absent_s=3)
    until(lambda: servers.coordinator.status().state == "failed", "the job to fail without workers")
    with connect(servers.addresses, "other") as server:
        for _ in server.steps():
            server.push(ONE)
    with ps.Client(servers.addresses) as client:
        client.resume("job")
    assert "has gone back from step 5 to the saved step 2" in cluster.logs()


def test_one_damaged_snapshot_is_survived_after_a_save_that_only_the_follower_completed(cluster: Cluster) -> None:
    servers = Servers(cluster, 2, keep=True)
    for _ in range(2):
        push(servers, 1)
        checkpoint(servers)
    until(lambda: len(snapshot_files(cluster.folder / "state-1")) == 2, "the follower to remove its third snapshot")
    resource_limit(servers.coordinator.process.pid, 100_000)
    push(servers, 1)
    with pytest.raises(ps.RequestError, match="File too large"):
        checkpoint(servers)
    flip(snapshot_files(cluster.folder / "state-0")[-1])
    servers.kill(0)
    assert total(servers.addresses, "job") == 1


def test_a_rank_gets_the_exception_if_others_have_finished_the_job_without_its_pushes(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    settings = {"mode": "async", "workers": 2, "steps": None, "updates": 9, "repeat": False}
    absent = connect(servers.addresses, "job", **settings)
    next(absent.steps())
    checkpoint(servers)
    absent.push(ONE)
    servers.kill(0)
    count(servers.addresses, "job", rank=1, **settings)
    with pytest.raises(ps.RolledBack, match="the job has ended without the push of step 0"), absent:
        next(absent.steps())


def test_a_late_report_of_an_old_rollback_does_not_end_the_loop_of_a_newer_rank(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    settings = {"mode": "async", "workers": 2, "steps": None, "repeat": False}
    late = connect(servers.addresses, "job", rank=1, **settings)
    next(late.steps())
    checkpoint(servers)
    for _ in range(5):
        late.push(ONE)
        next(late.steps())
    servers.kill(0)
    with connect(servers.addresses, "job", **settings) as newer:
        for step in islice(newer.steps(), 4):
            if step == 1:
                assert servers.stop(0) == 0
                servers.start(0)
            if step == 2:
                with pytest.raises(ps.RolledBack), late:
                    late.push(ONE)
            newer.push(ONE)
    assert total(servers.addresses, "job") == 4


def test_a_rollback_just_before_a_rank_reads_the_result_does_not_give_it_an_older_theta(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    servers, read = Servers(cluster, 1, keep=True), Calls.read

    def read_after_damage(*arguments: Any) -> Any:
        monkeypatch.setattr(Calls, "read", read)
        flip(snapshot_files(cluster.folder / "state-0")[-1])
        servers.kill(0)
        return read(*arguments)

    monkeypatch.setattr(Calls, "read", read_after_damage)
    assert count(servers.addresses, "job", steps=3) == ([0, 1, 2] * 2, 3)
