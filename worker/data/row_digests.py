"""Digests of a site's rows, by which the server recognises the site. See `SiteDigests` in the protocol.

Each row gets a hash of 64 bits. These hashes stay on the worker, because a single one could confirm a guessed row.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.models.examples import Examples
from paramserver.worker.data.row_sketch import TARGET_SAMPLE_VALUES, sketch_of_examples, values_of


class Digests(NamedTuple):
    """Two digests of the same rows, in hexadecimal."""

    exact: str
    #: The same for any order of the rows.
    unordered: str


def value_hashes(values: NDArray[Any], columns: NDArray[Any]) -> NDArray[np.uint64]:
    """Return a hash of each value and its column, with the shape of `values`. A row's hash is their sum."""
    # Canonicalise the bit patterns: adding 0 turns −0 into 0, and all NaNs become the same NaN.
    canonical = np.asarray(values, np.float64) + 0.0
    canonical[np.isnan(canonical)] = np.nan
    return _mix_bits(canonical.view(np.uint64) ^ _mix_bits(columns.astype(np.uint64) + np.uint64(1)))


def digests_of(blocks: Iterable[NDArray[np.uint64]]) -> Digests:
    """Return the digests of rows, given the hash of each in blocks of shape (rows,)."""
    exact = hashlib.sha256()
    total = 0
    for hashes in blocks:
        exact.update(hashes.astype("<u8").tobytes())
        total += int(_mix_bits(hashes).sum())
    return Digests(exact.hexdigest(), hashlib.sha256(b"%d" % (total % 2**64)).hexdigest())


def digests_of_examples(examples: Examples) -> Digests:
    """Return the digests of all examples if they are in memory. Otherwise, both digests cover an ordered sample."""
    if not examples.are_in_memory:
        digest = hashlib.sha256(f"{len(examples)} {sketch_of_examples(examples, is_seeded=True)}".encode()).hexdigest()
        return Digests(digest, digest)

    def hashes(rows: NDArray[np.int64]) -> NDArray[np.uint64]:
        table = np.hstack([each.reshape(len(rows), -1) for each in values_of(examples.read(rows))])
        return np.asarray(value_hashes(table, np.arange(table.shape[1])).sum(axis=1))

    rows = np.arange(len(examples))
    step = max(1, TARGET_SAMPLE_VALUES // max(1, sum(map(np.size, values_of(examples.read(rows[:1]))))))
    return digests_of(hashes(rows[start : start + step]) for start in range(0, len(rows), step))


def _mix_bits(words: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return the words with their bits mixed, as in SplitMix64 (Steele, Lea & Flood, OOPSLA 2014)."""
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        words = (words ^ (words >> np.uint64(shift))) * np.uint64(factor)
    return words ^ (words >> np.uint64(31))
