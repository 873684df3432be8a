"""The sum of a round has the same bits, whichever of its subtrees the workers have added."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.round_sum import GradientValues, PendingGradients
from paramserver.wire.errors import ModelError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.codecs import Origin, codec_named, round_in_place
from paramserver.wire.tensors.layout import Layout
from paramserver.wire.tensors.sum_tree import Node, sum_tree
from tests.support.oracles.tree_order import tree_sum

Array = np.ndarray[Any, Any]
SIZE, BLOCK, STEP = 2100, 1024, 5


def pending_of(shards: int, push: str = "full") -> PendingGradients:
    job = Job.from_dict({"task": {"use": "any"}, "data": {"source": "any", "shards": shards}, "wire": {"push": push}})
    return PendingGradients(job, Layout([("w", (SIZE,))], "float32"), BLOCK)


def gradients(shards: int) -> Array:
    """Return numbers of very different magnitudes, so that the order of summation affects the bits."""
    rng = np.random.default_rng(shards)
    return (rng.standard_normal((shards, SIZE)) * 10.0 ** rng.integers(-4, 3, (shards, SIZE))).astype("float32")


def header(node: Node) -> GradientHeader:
    first, *rest = (GradientHeader("w", shard, 1, STEP, STEP, 1, 0.0) for shard in range(node[0], sum(node)))
    return first._replace(summed_with=tuple(rest))


def hold(pending: PendingGradients, node: Node, values: Array) -> None:
    values = values.copy()
    values.flags.writeable = False
    pending.hold(node, GradientValues([values[start : start + BLOCK] for start in range(0, SIZE, BLOCK)]))


def summed(pending: PendingGradients, nodes: Sequence[Node]) -> Array:
    blocks = pending.summed([header(node) for node in nodes])
    return np.concatenate([sum(blocks[index][1:], blocks[index][0]) for index in range(3)])


@pytest.mark.exhaustive
@settings(deadline=None, max_examples=25)
@given(owners=st.lists(st.integers(0, 3), min_size=1, max_size=20), in_ranges=st.booleans())
@pytest.mark.parametrize("push", ["full", "bf16", "int8"])
def test_the_bits_do_not_depend_on_whether_worker_or_server_adds(push: str, owners: list[int], in_ranges: bool) -> None:
    shards, codec = len(owners), codec_named(push)
    owners = sorted(owners) if in_ranges else owners

    def rounded(values: Array, first: int, count: int) -> Array:
        assert codec is None or round_in_place(codec, values, Origin(0, first, STEP, 0, count))
        return values

    leaves = [rounded(values, shard, 1) for shard, values in enumerate(gradients(shards))]
    pending, tree = pending_of(shards, push), sum_tree(shards)
    nodes = sorted(node for w in set(owners) for node in tree.cover(s for s in range(shards) if owners[s] == w))
    for first, count in nodes:
        own = [leaf if first <= shard < first + count else None for shard, leaf in enumerate(leaves)]
        hold(pending, (first, count), tree_sum(own, rounded))
    assert summed(pending, nodes).tobytes() == tree_sum(leaves, rounded).tobytes()


def test_another_order_of_summation_changes_the_bits() -> None:
    values = gradients(4)
    assert tree_sum(values).tobytes() != (values[0] + values[1] + values[2] + values[3]).tobytes()


@given(present=st.lists(st.booleans(), min_size=1, max_size=12).filter(any))
def test_a_round_without_some_shards_skips_them(present: list[bool]) -> None:
    pending, values = pending_of(len(present)), gradients(len(present))
    nodes = [(shard, 1) for shard in range(len(present)) if present[shard]]
    for node in nodes:
        hold(pending, node, values[node[0]])
    expected = tree_sum([row if is_present else None for row, is_present in zip(values, present, strict=True)])
    assert summed(pending, nodes).tobytes() == expected.tobytes()


def test_a_sum_beyond_the_range_of_the_codec_is_an_error() -> None:
    pending = pending_of(2, "bf16")
    for shard in range(2):
        hold(pending, (shard, 1), np.full(SIZE, 1.7e38, np.float32))
    with pytest.raises(ModelError, match=r"shards 0 to 1, step 5: .* exceeds the range of wire.push = 'bf16'"):
        summed(pending, [(0, 1), (1, 1)])


def test_a_round_releases_sums_that_did_not_count_and_a_single_update_only_its_own() -> None:
    pending = pending_of(4)
    for node in [(0, 4), (0, 2), (2, 1), (3, 1)]:
        hold(pending, node, np.ones(SIZE, np.float32))
    pending.release([header((3, 1))])
    assert set(pending.held) == {(0, 4), (0, 2), (2, 1)}
    pending.release([header((0, 2))])
    assert not pending.held
