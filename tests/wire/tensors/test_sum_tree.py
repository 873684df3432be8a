"""Equal machines each hold one subtree, and a worker needs few buffers."""

from __future__ import annotations

import doctest

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.wire.tensors import sum_tree
from paramserver.wire.tensors.sum_tree import PartialSums, SumTree


def test_the_docstring_example_runs() -> None:
    assert doctest.testmod(sum_tree) == (0, 1)


@pytest.mark.parametrize("machines", [2, 3, 4, 5, 6, 7, 8])
@pytest.mark.parametrize("each", [1, 2, 4, 16])
def test_equal_machines_send_one_sum_each(machines: int, each: int) -> None:
    tree = SumTree(machines * each)
    for first in range(0, machines * each, each):
        assert tree.cover(range(first, first + each)) == [(first, each)]


@given(held=st.lists(st.booleans(), min_size=1, max_size=40))
def test_a_cover_has_exactly_the_shards_and_no_sibling_nodes(held: list[bool]) -> None:
    tree, shards = SumTree(len(held)), [shard for shard in range(len(held)) if held[shard]]
    nodes = tree.cover(reversed(shards))
    assert [shard for first, count in nodes for shard in range(first, first + count)] == shards
    assert all(node in tree for node in nodes)
    assert not any(set(halves) <= set(nodes) for halves in tree.halves.values())


def test_shards_in_order_leave_one_waiting_sum_on_each_level() -> None:
    tree = SumTree(64)
    partial, waiting, most = PartialSums[int](tree, range(64)), 0, 0
    for shard in range(64):
        node, value, waiting = (shard, 1), 1, waiting + 1
        most = max(most, waiting)
        while node not in partial.complete and (halves := partial.pair(node, value)):
            node, value, waiting = tree.parent[node], sum(halves), waiting - 1
    assert (value, waiting, most) == (64, 1, 7)
