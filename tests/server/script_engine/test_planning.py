"""A plan gives fast processes more shards, in few sums, and leaves the chunks to machines with good links."""

from __future__ import annotations

from collections import deque

from hypothesis import given
from hypothesis import strategies as st

from paramserver.server.script_engine.planning import Traits, make_plan, shards_by_process
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.sum_tree import sum_tree


def traits(machine: str, shard_s: float = 1.0, rate: float = 1e6, unreachable: str = "") -> Traits:
    return Traits(machine, machine == "b", frozenset(unreachable), deque([shard_s] * 3), deque([rate] * 3))


def plan_of(*processes: Traits, shards: int = 8) -> pb.Plan:
    return make_plan({each.machine: each for each in processes}, shards, pb.Plan())[0]


def owners(*processes: Traits) -> str:
    return "".join(each.processes[0].name for each in plan_of(*processes).machines if each.owns)


@given(st.lists(st.tuples(st.sampled_from("abc"), st.floats(0.01, 10)), min_size=1, max_size=9), st.integers(0, 30))
def test_each_shard_is_dealt_once_and_a_plan_is_stable(processes: list[tuple[str, float]], more: int) -> None:
    named, shards = {str(number): traits(*each) for number, each in enumerate(processes)}, len(processes) + more
    allocation = shards_by_process(plan := make_plan(named, shards, pb.Plan())[0])
    assert sorted(shard for own in allocation.values() for shard in own) == [*range(shards)]
    assert all(allocation[name] for name in named)
    assert make_plan(named, shards, plan)[0] == plan


def test_a_slow_process_gets_fewer_shards() -> None:
    allocation = shards_by_process(plan_of(*map(traits, "abc"), traits("d", shard_s=3.1)))
    assert [len(allocation[name]) for name in "abcd"] == [3, 2, 2, 1]
    assert sum(len(sum_tree(8).cover(own)) for own in allocation.values()) == 5


def test_a_slow_or_closed_machine_owns_no_chunks() -> None:
    assert owners(*map(traits, "abc")) == "abc"
    assert owners(traits("a", unreachable="bc"), *map(traits, "bc")) == "abc"
    assert owners(traits("a", rate=1e5), *map(traits, "bc")) == "bc"
    assert owners(*(traits(each, unreachable="c") for each in "ab"), traits("c")) == "ab"


def test_the_servers_machine_owns_all_chunks_if_none_can_be_called() -> None:
    assert owners(*(traits(each, unreachable="abc".replace(each, "")) for each in "abc")) == "b"
