"""Shards go to the workers that make rounds short, and stay where they are otherwise. All times are virtual."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import permutations

import pytest

from tests.server.engine.placement.virtual_cluster import Machine, VirtualCluster

MINUTE_S = 60.0


def equal(count: int, **times: float) -> list[Machine]:
    return [Machine(f"w{number}", **times) for number in range(count)]  # type: ignore[arg-type]


@pytest.mark.exhaustive
@pytest.mark.parametrize("noise", [0.0, 0.3, 1.0])
@pytest.mark.parametrize(("workers", "shards"), [(2, 4), (3, 12), (3, 4), (5, 4)])
def test_equal_workers_keep_their_shards(workers: int, shards: int, noise: float) -> None:
    cluster = VirtualCluster(*equal(workers), shards=shards, noise=noise)
    cluster.run(3)
    cluster.revoked.clear()
    assert cluster.run(2 * MINUTE_S) > 100
    assert not cluster.revoked


def test_a_slower_machine_gets_fewer_shards_and_more_when_it_has_recovered() -> None:
    slow = Machine("slow", compute_s=0.3)
    cluster = VirtualCluster(Machine("fast"), slow, shards=8)
    cluster.run(20)
    assert cluster.counts == {"fast": 6, "slow": 2}
    slow.compute_s = 0.1
    cluster.run(20)
    assert cluster.counts == {"fast": 4, "slow": 4}


def test_balancing_by_processes_ignores_speed() -> None:
    cluster = VirtualCluster(Machine("a"), Machine("b", transfer_s=1.0, processes=3), shards=8, balance="processes")
    cluster.run(MINUTE_S)
    assert cluster.counts == {"a": 2, "b": 6}


#: The slow part of a machine; seconds for a shard and for a transfer on a good one; the number of shards.
SLOW_MACHINES = [
    # Each turn takes just too little time to be overtaken.
    ("link", 0.02, 0.0045, 12),
    ("link", 0.02, 0.0045, 48),
    ("link", 0.1, 0.01, 12),
    ("link", 0.1, 0.16, 12),
    ("link", 0.1, 0.16, 4),
    ("processor", 0.05, 0.01, 12),
]


@pytest.mark.exhaustive
@pytest.mark.parametrize("joins", ["first", "later"])
@pytest.mark.parametrize(("slow_part", "compute_s", "transfer_s", "shards"), SLOW_MACHINES)
def test_a_machine_that_is_100_times_slower_costs_at_most_a_tenth_of_a_minute(
    slow_part: str, compute_s: float, transfer_s: float, shards: int, joins: str
) -> None:
    fast = equal(2, compute_s=compute_s, transfer_s=transfer_s, bytes_per_s=1e8)
    slow = replace(fast[0], name="slow", transfer_s=100 * transfer_s, bytes_per_s=1e6)
    if slow_part == "processor":
        slow = replace(fast[0], name="slow", compute_s=100 * compute_s)
    alone = VirtualCluster(*fast, shards=shards)
    alone.run(5)
    first, second = alone.rounds[-2:]
    expected = len(alone.rounds) + (MINUTE_S - 5) / (second - first)

    cluster = VirtualCluster(*([slow, *fast] if joins == "first" else fast), shards=shards)
    cluster.run(10)
    if joins == "later":
        cluster.join(slow)
    cluster.run(MINUTE_S - 10)
    assert len(cluster.rounds) >= 0.9 * expected
    assert cluster.counts["slow"] == 0


def test_a_link_that_becomes_slow_costs_at_most_a_tenth_of_a_minute() -> None:
    cluster = VirtualCluster(*equal(3, transfer_s=0.05))
    cluster.run(10)
    cluster.machines["w1"].transfer_s = 5.0
    assert cluster.run(MINUTE_S) >= 0.9 * VirtualCluster(*equal(2, transfer_s=0.05)).run(MINUTE_S)


def test_a_machine_without_shards_is_probed_and_gets_shards_again_after_it_recovers() -> None:
    slow = Machine("slow", transfer_s=3.0)
    cluster = VirtualCluster(*equal(2), slow)
    cluster.run(MINUTE_S)
    cluster.revoked.clear()
    assert cluster.run(5 * MINUTE_S) >= 0.95 * 5 * VirtualCluster(*equal(2)).run(MINUTE_S)
    assert any(revoke.worker == "slow" for revoke in cluster.revoked)
    slow.transfer_s = 0.01
    cluster.run(3 * MINUTE_S)
    assert cluster.counts == {"w0": 4, "w1": 4, "slow": 4}
    assert cluster.sums == 3


@pytest.mark.parametrize("slowdown", [30, 100])
def test_steps_that_are_slow_on_every_machine_do_not_move_shards(slowdown: int) -> None:
    def rounds(balance: str) -> int:
        cluster = VirtualCluster(
            *equal(3), balance=balance, noise=0.2, slowdown=lambda step: slowdown if step % 10 == 9 else 1
        )
        return cluster.run(10 * MINUTE_S)

    assert rounds("speed") >= 0.95 * rounds("processes")


def test_a_worker_that_joins_within_a_long_step_interrupts_nobody() -> None:
    cluster = VirtualCluster(*equal(2, compute_s=5.0), shards=4)
    cluster.machines["w1"].compute_s = 6.0
    cluster.run(MINUTE_S)
    while not cluster.engine.workers["w0"].is_waiting:
        cluster.run(0.1)
    cluster.machines["w1"].compute_s = 5.0
    cluster.kill("w0")
    cluster.join(Machine("new", compute_s=5.0))
    cluster.run(MINUTE_S)
    assert not [revoke for revoke in cluster.revoked if "the others can do" in revoke.reason]


def test_a_worker_that_starts_slowly_and_compiles_its_model_is_not_left_out() -> None:
    cluster = VirtualCluster(*equal(2))
    cluster.run(5)
    cluster.join(Machine("new", start_s=5.0, compile_s=5.0))
    cluster.run(15)
    assert cluster.counts == {"w0": 4, "w1": 4, "new": 4}


def test_a_slow_machine_keeps_the_only_shard_that_it_can_read() -> None:
    cluster = VirtualCluster(Machine("slow", transfer_s=3.0, accepts=frozenset({5})), *equal(2))
    assert cluster.run(2 * MINUTE_S) > 15
    assert cluster.engine.workers["slow"].shards == {5}
    assert not [revoke for revoke in cluster.revoked if revoke.worker == "slow"]


def test_the_slow_machine_continues_when_the_fast_ones_have_died() -> None:
    cluster = VirtualCluster(*equal(2), Machine("slow", transfer_s=3.0), shards=4)
    cluster.run(30)
    assert cluster.counts["slow"] == 0
    cluster.kill("w0")
    cluster.kill("w1")
    assert cluster.run(2 * MINUTE_S) >= 14
    # Its step time determines the heartbeat interval again.
    assert cluster.engine.workers["slow"].heartbeat_s > 1


@pytest.mark.parametrize("far_processes", [1, 8])
def test_the_first_parameters_come_from_the_nearest_worker(far_processes: int) -> None:
    far = Machine("far", bytes_per_s=1e6, processes=far_processes)
    cluster = VirtualCluster(far, Machine("middle", bytes_per_s=1e7), Machine("near", bytes_per_s=1e9), shards=4)
    cluster.run(2)
    assert cluster.initialiser == "near"


@pytest.mark.parametrize("processes", [(1, 1), (1, 1, 1), (2, 2, 2, 2), (4, 2, 2)])
@pytest.mark.parametrize("pause_s", [0.0, 2.0])
def test_each_machine_sends_one_sum_for_any_order_of_joining_and_after_a_replacement(
    processes: tuple[int, ...], pause_s: float
) -> None:
    for order in sorted(set(permutations(processes))):
        cluster = VirtualCluster(shards=4 * sum(processes))
        for number, count in enumerate(order):
            cluster.join(Machine(f"w{number}", processes=count))
            cluster.run(pause_s)
        cluster.run(5)
        assert cluster.sums == len(order), order
        for number, count in enumerate(order):
            cluster.kill(f"w{number}")
            cluster.run(pause_s)
            cluster.join(Machine(f"new{number}", processes=count))
            cluster.run(5)
            assert cluster.sums == len(order), (order, number)


HOSTILE = [
    *({"claimed_processes": value} for value in (0, 4)),
    *({"bytes_per_s": value} for value in (math.nan, math.inf, -1.0, 5e-324)),
    *({"claimed_computing_s": value} for value in (math.nan, math.inf, -math.inf, -1.0, 1e38, 1e-38)),
]


@pytest.mark.parametrize("claim", HOSTILE, ids=str)
def test_false_claims_of_a_worker_cost_little(claim: dict[str, float]) -> None:
    # Four shards and two transfers.
    honest = MINUTE_S / 0.42
    cluster = VirtualCluster(replace(Machine("liar"), **claim), *equal(2))  # type: ignore[arg-type]
    assert cluster.run(MINUTE_S) >= 0.75 * honest
    seconds = cluster.engine.workers["liar"].seconds
    assert min(seconds.computing, seconds.sending, seconds.receiving, seconds.waiting) >= -1e-9
    assert seconds.total <= MINUTE_S


def test_a_worker_counts_at_most_one_process_for_each_shard() -> None:
    cluster = VirtualCluster(Machine("liar", claimed_processes=2**32 - 1), Machine("honest", processes=4))
    cluster.run(20)
    assert cluster.counts["honest"] >= 8
