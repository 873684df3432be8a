"""Which rows make a batch: every row once in an epoch, and as many in a step as the job says."""

from itertools import pairwise

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from paramserver.worker.data.batch_order import BatchOrder, ShardBatches, StepBatches, shard_range
from paramserver.worker.data.shuffle import epoch_order

counts = st.integers(1, 60)


def sizes_of_steps(sizes, batch_size):
    """Return the rows of every shard (second axis) in each step of an epoch (first axis)."""
    found = []
    for shard, rows in enumerate(sizes):
        division = StepBatches(rows, batch_size, sum(sizes), shard, len(sizes))
        parts = [division.part(position) for position in range(division.per_epoch)]
        assert (parts[0][0], parts[-1][1]) == (0, rows)
        assert all(start < stop for start, stop in parts)
        assert all(start <= before for (_, before), (start, _) in pairwise(parts)), "a row is left out"
        found.append([stop - start for start, stop in parts])
    return np.transpose(found)


@given(rows=st.integers(1, 3000), shards=st.integers(1, 12), batch_size=st.integers(1, 400))
def test_equal_shards_divide_a_step_exactly(rows, shards, batch_size):
    shards, batch_size = min(shards, rows), max(batch_size, 4 * shards)
    ranges = [shard_range(rows, shards, shard) for shard in range(shards)]
    steps = sizes_of_steps([stop - start for start, stop in ranges], batch_size)
    *full, last = steps.sum(axis=1).tolist()
    assert len(steps) == -(-rows // batch_size)
    assert all(each == batch_size for each in full[:-1])
    # The last two steps share the rest.
    assert not full or abs(full[-1] - last) <= 1
    assert sum(full) + last == rows
    assert (steps.max(axis=1) - steps.min(axis=1)).max() <= 2


@given(sizes=st.lists(st.integers(200, 3000), min_size=1, max_size=8), batch_size=st.integers(100, 1000))
def test_unequal_shards_end_their_epochs_together(sizes, batch_size):
    steps = sizes_of_steps(sizes, batch_size)
    assert steps.sum() == sum(sizes)
    expected = np.outer(steps.sum(axis=1), sizes) / sum(sizes)
    assert np.abs(steps - expected).max() < len(sizes) + 2


def test_a_tiny_shard_repeats_its_rows():
    assert sizes_of_steps([1000, 2], 100)[:, 1].tolist() == [1] * 11


@given(seed=st.integers(0, 2**32 - 1), shard=st.integers(0, 65535), rows=counts, size=counts, epoch=counts)
def test_the_batches_of_an_epoch_visit_every_row_exactly_once(seed, shard, rows, size, epoch):
    division = ShardBatches(rows, size)
    order, per_epoch = BatchOrder(seed, shard, division), division.per_epoch
    batches = [np.arange(rows)[order.rows_of(epoch * per_epoch + i)] for i in range(per_epoch)]
    assert sorted(np.concatenate(batches)) == list(range(rows))
    assert all(len(batch) == min(size, rows) for batch in batches[:-1])


@given(steps=st.lists(st.integers(0, 40), min_size=1))
def test_a_batch_does_not_depend_on_the_steps_asked_for_before(steps):
    walked = BatchOrder(7, 3, ShardBatches(23, 5))
    for step in steps:
        np.testing.assert_array_equal(walked.rows_of(step), BatchOrder(7, 3, ShardBatches(23, 5)).rows_of(step))


def test_a_batch_of_the_whole_shard_is_a_slice():
    for size in (0, 10, 11):
        assert BatchOrder(0, 0, ShardBatches(10, size)).rows_of(5) == slice(0, 10)


@given(rows=st.integers(1, 300), others=st.integers(2, 900), batch_size=st.integers(3, 60), size=st.integers(1, 9))
def test_local_steps_learn_every_row_of_an_epoch_once(rows, others, batch_size, size):
    batches = StepBatches(rows, batch_size, rows + others, 1, 3)
    order = BatchOrder(0, 1, batches)
    epoch = range(batches.per_epoch, 2 * batches.per_epoch)
    steps = [epoch[start : start + size] for start in range(0, len(epoch), size)]
    # A step in which the shard has no row of its own repeats one.
    own = [step for step in steps if not all(batches.is_repeat(number % batches.per_epoch) for number in step)]
    learnt = np.concatenate([order.rows_to_learn(order.without_repeats(step)) for step in own])
    assert learnt.tolist() == epoch_order(0, 1, 1, rows).tolist()
