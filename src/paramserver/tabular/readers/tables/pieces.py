"""Deals the pieces of a large table out to its shards.

The result depends only on the sizes of the pieces and the number of shards, so every worker finds the same one.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from fractions import Fraction
from typing import NamedTuple

from paramserver.models.files.data_file import DataFile

#: The largest shard has at most this many times the bytes of the smallest. Five equal files in four shards need 2.
MAX_IMBALANCE = Fraction(5, 2)


class Piece(NamedTuple):
    """The smallest amount of a table that can be read on its own: a file, or a row group of a Parquet file."""

    file: DataFile
    size: int
    #: None for the whole file.
    row_group: int | None = None


class Group(NamedTuple):
    """Pieces that are read together, and the shards that divide their rows. Normally that is a single shard."""

    #: The numbers of the pieces, ascending.
    pieces: list[int]
    shards: range


def deal(sizes: Sequence[int], shards: int, is_contiguous: bool = False) -> list[Group]:
    """Put every piece and every shard into exactly one group.

    Each shard is a group of its own, unless the pieces are too few or too unequal for shards of similar size.

    Args:
        sizes: the bytes of each piece, at least 1, in the order of the table.
        shards: the number of shards.
        is_contiguous: whether a group gets consecutive pieces, instead of pieces from all over the table.
    """
    count = min(shards, len(sizes))
    while True:
        groups = _in_ranges(sizes, count) if is_contiguous else _interleaved(sizes, count)
        totals = [sum(sizes[piece] for piece in pieces) for pieces in groups]
        ranges = _apportion(totals, shards)
        shard_sizes = [Fraction(total, len(each)) for total, each in zip(totals, ranges, strict=True)]
        if max(shard_sizes) <= MAX_IMBALANCE * min(shard_sizes):
            return [*map(Group, groups, ranges)]
        count = count * 9 // 10


def _interleaved(sizes: Sequence[int], count: int) -> list[list[int]]:
    """Give each piece to the smallest group so far, large pieces first.

    Pieces of similar size stay in their order, so that each group gets some from every stretch of a sorted table.
    Source: Graham, "Bounds on Multiprocessing Timing Anomalies" (1969).
    """
    largest = max(sizes)
    groups: list[list[int]] = [[] for _ in range(count)]
    totals = [(0, group) for group in range(count)]
    for piece in sorted(range(len(sizes)), key=lambda piece: (largest // sizes[piece]).bit_length()):
        total, group = totals[0]
        groups[group].append(piece)
        heapq.heapreplace(totals, (total + sizes[piece], group))
    return [*map(sorted, groups)]


def _in_ranges(sizes: Sequence[int], count: int) -> list[list[int]]:
    """Cut the table's bytes into equal ranges. A piece belongs to the range in which its middle lies."""
    total = sum(sizes)
    groups: list[list[int]] = [[] for _ in range(count)]
    start = 0
    for piece, size in enumerate(sizes):
        groups[(start + size // 2) * count // total].append(piece)
        start += size
    return [pieces for pieces in groups if pieces]


def _apportion(totals: Sequence[int], shards: int) -> list[range]:
    """Give each group one shard, and each further shard to the group whose shards are the largest."""
    counts = [1 for _ in totals]
    largest_first = sorted((-Fraction(total), group) for group, total in enumerate(totals))
    for _ in range(shards - len(totals)):
        _, group = largest_first[0]
        counts[group] += 1
        heapq.heapreplace(largest_first, (-Fraction(totals[group], counts[group]), group))
    ranges = []
    start = 0
    for count in counts:
        ranges.append(range(start, start + count))
        start += count
    return ranges
