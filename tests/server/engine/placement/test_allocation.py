"""The assignment of shards to workers, compared with an exhaustive search."""

from __future__ import annotations

from itertools import product

from hypothesis import given
from hypothesis import strategies as st

from paramserver.server.engine.placement.allocation import Speed, fastest_allocation, round_s, with_fewer_sums
from paramserver.wire.tensors.sum_tree import sum_tree


def test_a_round_costs_one_pull_each_sum_and_the_shards_of_the_busiest_process() -> None:
    speed = Speed(transfer_s=1.0, compute_s=10.0, processes=4)
    assert [speed.round_s(shards) for shards in (0, 1, 4, 5)] == [0.0, 12.0, 12.0, 22.0]
    assert round_s(sum_tree(8), {"a": speed}, {"a": [1, 2, 3, 4]}) == 14.0


@given(st.lists(st.tuples(st.integers(1, 9), st.integers(1, 3)), min_size=1, max_size=3), st.integers(1, 9))
def test_no_assignment_is_faster_if_transfers_are_free(machines: list[tuple[int, int]], shards: int) -> None:
    speeds = {f"w{number}": Speed(0.0, *machine) for number, machine in enumerate(machines)}
    deal = fastest_allocation(sum_tree(shards), speeds, range(shards))
    assert sorted(shard for held in deal.values() for shard in held) == list(range(shards))
    best_s = min(
        max(-(-count // processes) * each_s for count, (each_s, processes) in zip(counts, machines, strict=True))
        for counts in product(range(shards + 1), repeat=len(machines))
        if sum(counts) == shards
    )
    assert round_s(sum_tree(shards), speeds, deal) == best_s


def test_slow_links_get_whole_subtrees_and_the_slowest_gets_nothing() -> None:
    speeds = {"a": Speed(1.0, 0.1), "b": Speed(1.0, 0.1), "c": Speed(1.0, 0.1), "far": Speed(5.0, 0.001)}
    deal = fastest_allocation(sum_tree(8), speeds, range(8))
    assert not deal["far"]
    assert all(len(sum_tree(8).cover(held)) <= 1 for held in deal.values())


@given(st.lists(st.sampled_from("abc-"), min_size=1, max_size=24))
def test_swapping_shards_keeps_their_counts_and_happens_only_if_it_saves_sums(holders: list[str]) -> None:
    tree = sum_tree(len(holders))
    # The shards marked "-" cannot move.
    deal = {name: [s for s, holder in enumerate(holders) if holder == name] for name in "abc" if name in holders}
    better = with_fewer_sums(tree, deal)
    assert {name: len(held) for name, held in better.items()} == {name: len(held) for name, held in deal.items()}
    before, after = (sorted(shard for held in each.values() for shard in held) for each in (deal, better))
    assert after == before
    sums_before, sums_after = (sum(len(tree.cover(held)) for held in each.values()) for each in (deal, better))
    assert sums_after < sums_before or better == deal
