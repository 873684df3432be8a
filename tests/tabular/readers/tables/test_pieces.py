import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.tabular.readers.tables.pieces import MAX_IMBALANCE, deal


@given(st.lists(st.integers(1, 10**6), min_size=1, max_size=40), st.integers(1, 20), st.booleans())
def test_every_piece_and_shard_is_in_one_group_and_shards_have_similar_sizes(sizes, shards, is_contiguous):
    groups = deal(sizes, shards, is_contiguous)
    pieces = [piece for group in groups for piece in group.pieces]
    assert (pieces if is_contiguous else sorted(pieces)) == [*range(len(sizes))]
    assert [shard for group in groups for shard in group.shards] == [*range(shards)]
    shard_sizes = [sum(sizes[piece] for piece in group.pieces) / len(group.shards) for group in groups]
    assert max(shard_sizes) <= 1.0001 * MAX_IMBALANCE * min(shard_sizes)


def test_each_shard_gets_pieces_from_every_stretch_of_the_table():
    growing = [1000 + day for day in range(32)]
    for group in deal(growing, 4):
        assert [piece // 4 for piece in group.pieces] == [*range(8)]


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ([9], [([0], 4)]),
        ([9, 9], [([0], 2), ([1], 2)]),
        ([3, 3, 3, 9, 9, 9], [([3], 1), ([4], 1), ([5], 1), ([0, 1, 2], 1)]),
        ([1, 900, 1, 1], [([0, 1, 2, 3], 4)]),
        ([10, 90, 10, 10], [([1], 3), ([0, 2, 3], 1)]),
    ],
)
def test_shards_share_pieces_only_if_they_are_too_few_or_too_unequal(sizes, expected):
    assert [(group.pieces, len(group.shards)) for group in deal(sizes, 4)] == expected
