"""Adds the gradients of rows by table and key. All tables of one width share each numpy call."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from paramserver.server.partition.embeddings import row_kernels
from paramserver.wire.tensors.embeddings import MAX_TABLES, Keys, put_rows
from paramserver.wire.tensors.layout import Array

#: The bits of an int64 that a table's number and the sign leave for a key.
_KEY_BITS = 63 - (MAX_TABLES - 1).bit_length()


class RowChunk(NamedTuple):
    """Gradients of rows of one or more tables with the same width, as one message brings them."""

    #: The range of each table among the keys, by its number, in that order. A table's keys ascend strictly.
    tables: dict[int, slice]
    keys: Keys
    #: Shape (n, dim).
    values: Array


#: The rows of one gradient. No two chunks have the same row.
RowGradients = Sequence[RowChunk]


def sum_by_key(chunks: Sequence[RowChunk]) -> RowChunk:
    """Return the sum of each row's gradients, in the order of the chunks, which have one width. It is a new array."""
    dtype = chunks[0].values.dtype
    if len(chunks) == 1:
        # Adding 0 turns −0 into 0, here and below, so that the bits do not depend on the number of chunks.
        return chunks[0]._replace(values=chunks[0].values + dtype.type(0))
    tables, keys, places, firsts = _number_rows(chunks)
    shape = keys.size, chunks[0].values.shape[1]
    if (compiled := row_kernels.loader.if_loaded(places.size)) is not None:
        total = np.zeros(shape, dtype)
        for _, _, values in chunks:
            compiled.add_rows[dtype](total, places[: len(values)], np.ascontiguousarray(values))
            places = places[len(values) :]
        return RowChunk(tables, keys, total)
    is_repeat = np.ones(places.size, bool)
    is_repeat[firsts] = False
    total = np.empty(shape, dtype)
    start = 0
    for _, _, values in chunks:
        part = slice(start, start + len(values))
        start = part.stop
        # Add only the rows that also occur in an earlier chunk. The others are just moved.
        repeats = np.flatnonzero(is_repeat[part])
        sums = total.take(places[part][repeats], axis=0) + values.take(repeats, axis=0)
        put_rows(total, places[part], values)
        put_rows(total, places[part][repeats], sums)
    total += dtype.type(0)
    return RowChunk(tables, keys, total)


def _number_rows(chunks: Sequence[RowChunk]) -> tuple[dict[int, slice], Keys, Array, Array]:
    """Return the tables and keys of the distinct rows, each row's index among these, and their first occurrences."""
    keys = np.concatenate([chunk.keys for chunk in chunks])
    numbers = [number for chunk in chunks for number in chunk.tables]
    tables = np.array(numbers).repeat([part.stop - part.start for chunk in chunks for part in chunk.tables.values()])
    if keys.view(np.uint64).max(initial=0) >> _KEY_BITS:
        order = np.lexsort((keys, tables))
    else:
        # This is five times as fast, because the sort only has to merge one ascending run for each chunk.
        order = (tables << _KEY_BITS | keys).argsort(kind="stable")
    tables, keys = tables[order], keys[order]
    is_first = np.ones(keys.size, bool)
    is_first[1:] = (keys[1:] != keys[:-1]) | (tables[1:] != tables[:-1])
    places = np.empty_like(order)
    places[order] = is_first.cumsum() - 1
    (starts,) = is_first.nonzero()
    numbers = sorted({*numbers})
    bounds = [*tables[starts].searchsorted(numbers).tolist(), starts.size]
    ranges = {number: slice(start, stop) for number, (start, stop) in zip(numbers, pairwise(bounds), strict=True)}
    return ranges, keys[starts], places, order[starts]
