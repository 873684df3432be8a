"""A shard that is expensive to read is read once, unless a move repays it. All times are virtual."""

from __future__ import annotations

import pytest

from tests.server.engine.placement.virtual_cluster import Machine, VirtualCluster


def readers(count: int, read_s: float = 20.0, processes: int = 1) -> list[Machine]:
    return [Machine(f"w{number}", read_s=read_s, processes=processes) for number in range(count)]


def shards_read(machines: list[Machine]) -> list[int]:
    return [len(machine.cache) for machine in machines]


@pytest.mark.parametrize(("workers", "shards", "processes"), [(4, 4, 1), (4, 8, 1), (8, 8, 1), (2, 8, 2), (3, 12, 1)])
@pytest.mark.parametrize("pause_s", [0.0, 2.0])
def test_workers_that_start_one_after_another_read_only_their_share(
    workers: int, shards: int, processes: int, pause_s: float
) -> None:
    machines = readers(workers, processes=processes)
    cluster = VirtualCluster(shards=shards)
    for machine in machines:
        cluster.join(machine)
        cluster.run(pause_s)
    assert cluster.run(20 * shards / workers + 10)
    assert shards_read(machines) == [shards // workers] * workers


@pytest.mark.parametrize("processes", [1, 8])
def test_the_first_worker_leaves_shards_for_those_that_are_starting(processes: int) -> None:
    machines = readers(4, read_s=1.0, processes=processes)
    cluster = VirtualCluster(shards=8)
    for machine in machines:
        cluster.announce(machine.name)
    for machine in machines:
        cluster.join(machine)
        cluster.run(4)
    assert cluster.rounds
    assert shards_read(machines) == [2, 2, 2, 2]


def test_a_lone_worker_reads_without_a_pause() -> None:
    assert VirtualCluster(*readers(1), shards=4).run(4 * 20 + 1)


@pytest.mark.parametrize(("read_s", "limit_s"), [(0.0, 1), (1.0, 20)])
def test_a_worker_that_never_joins_delays_only_a_large_job_and_only_once(read_s: float, limit_s: int) -> None:
    cluster = VirtualCluster(*readers(1, read_s), shards=4)
    for _ in range(limit_s):
        cluster.announce("broken")
        cluster.run(1)
    assert cluster.rounds


@pytest.mark.parametrize(("steps", "expected", "warnings"), [(400, [2, 2, 0, 0], 2), (4000, [2, 2, 1, 1], 0)])
def test_late_workers_get_shards_only_if_the_remaining_steps_repay_it(
    steps: int, expected: list[int], warnings: int
) -> None:
    machines = readers(4)
    cluster = VirtualCluster(*machines[:2], shards=4, steps=steps)
    assert cluster.run(50)
    cluster.join(machines[2])
    cluster.join(machines[3])
    assert cluster.run(60)
    assert shards_read(machines) == expected
    assert sum("stays idle" in text for text in cluster.warnings) == warnings


def test_after_a_kill_only_the_shards_of_the_dead_worker_move() -> None:
    machines = readers(4)
    cluster = VirtualCluster(*machines, shards=8)
    cluster.run(50)
    cluster.revoked.clear()
    cluster.kill("w1")
    assert cluster.run(100) > 100
    assert {revoke.worker for revoke in cluster.revoked} == {"w1"}
    assert sum(shards_read(machines)) == 8 + 2


def test_a_restarted_worker_gets_its_shards_back() -> None:
    machines = readers(4)
    cluster = VirtualCluster(*machines, shards=8)
    cluster.run(50)
    cluster.kill("w1")
    cluster.run(5)
    cluster.join(machines[1])
    assert cluster.run(2)
    assert shards_read(machines) == [2, 2, 2, 2]


@pytest.mark.parametrize("order", [(0, 1, 2, 3), (3, 2, 1, 0), (2, 0, 3, 1)])
def test_workers_get_their_shards_back_from_a_restarted_server(order: tuple[int, ...]) -> None:
    machines = readers(4)
    cluster = VirtualCluster(*machines, shards=8)
    cluster.run(50)
    cluster.restart_server()
    for number in order:
        cluster.join(machines[number], reconnects=True)
        cluster.run(1)
    assert cluster.run(1)
    assert shards_read(machines) == [2, 2, 2, 2]


def test_neither_a_cache_hit_nor_a_slow_link_nor_a_slow_step_moves_a_shard() -> None:
    far = Machine("far", read_s=20.0, bytes_per_s=1e6, compile_s=10.0)
    near = Machine("near", read_s=20.0, bytes_per_s=1e9, cache={1})
    assert VirtualCluster(far, near, shards=2).run(35)
    assert shards_read([far, near]) == [1, 1]


@pytest.mark.parametrize(("steps", "expected"), [(100, 1), (10_000, 0)])
def test_a_slow_worker_loses_its_shard_only_in_a_long_job(steps: int, expected: int) -> None:
    cluster = VirtualCluster(*readers(1), Machine("slow", compute_s=0.6, read_s=20.0), shards=2, steps=steps)
    cluster.run(70)
    assert cluster.counts["slow"] == expected


def test_reading_that_advances_may_take_hours() -> None:
    machines = readers(2, read_s=5000.0)
    cluster = VirtualCluster(*machines, shards=1)
    cluster.run(2510)
    assert "reading data: 50% of 100 MB" in cluster.engine.waits(cluster.now)[0].reason
    assert cluster.run(2500)
    assert not cluster.revoked
    cluster.kill("w0")
    assert cluster.run(5010)


def test_reading_that_hangs_is_noticed_however_long_the_last_shard_took() -> None:
    machines = readers(2, read_s=1000.0)
    cluster = VirtualCluster(*machines, shards=4)
    cluster.run(1500)
    machines[0].hangs = True
    cluster.run(700)
    assert "its reading has not advanced" in cluster.revoked[-1].reason
