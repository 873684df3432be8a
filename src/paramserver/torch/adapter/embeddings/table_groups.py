"""Treats tables of the same width as one, so that the cost of a step follows its rows and not its tables."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from paramserver.torch.model.embeddings.weights import SparseWeight
from paramserver.wire.tensors.embeddings import Keys
from paramserver.worker.exchange.row_bundles import Bundle

Indices = NDArray[np.int64]

#: Keys of a group stay below this limit, so they fit in an int64.
_MAX_GROUP_ROWS = 2**63 - 1


class SortedKeys(NamedTuple):
    """The keys of several lookups, one after the other, and how to sort them. Equal keys keep their order."""

    #: Ascending.
    distinct: Keys
    #: The indices that sort all keys.
    order: Indices
    #: For each distinct key, the index in `order` of its first occurrence.
    starts: Indices

    def find(self, keys: Keys) -> Indices:
        """Return the index in `distinct` of those keys that it has."""
        places = self.distinct.searchsorted(keys)
        is_inside = places < self.distinct.size
        inside: Indices = places[is_inside]
        return inside.compress(self.distinct[inside] == keys[is_inside])

    def places(self) -> Indices:
        """Return the index in `distinct` of each key."""
        ascending = np.zeros(self.order.size, np.int64)
        ascending[self.starts[1:]] = 1
        places = np.empty_like(ascending)
        places[self.order] = ascending.cumsum()
        return places


class TableGroup:
    """Tables whose rows have the same width, dtype and device. In the group's keys, one table follows another.

    Args:
        numbers: the number of each table in the layout. `weights` has that order.
    """

    def __init__(self, weights: Mapping[str, SparseWeight], numbers: Mapping[str, int], device: torch.device) -> None:
        self._numbers = [(name, numbers[name]) for name in weights]
        first = next(iter(weights.values()))
        self.dim, self.dtype, self.device = first.table.dim, first.parameter.dtype, device
        self._limits = np.cumsum([0, *(len(each.parameter) for each in weights.values())], dtype=np.int64)
        #: The group's key for row 0 of each table.
        self.offsets: dict[str, int] = dict(zip(weights, self._limits.tolist(), strict=False))
        #: The group's keys of the rows that are always zero.
        self.zero_keys = np.array(
            [self.offsets[name] + each.zero_row for name, each in weights.items() if each.zero_row is not None],
            np.int64,
        )

    def sort(self, lookups: Sequence[tuple[str, Keys]]) -> SortedKeys:
        """Sort the keys of lookups, each given with its table, as keys of the group."""
        keys = np.concatenate([each for _, each in lookups])
        if len(self.offsets) > 1:
            keys += np.array([self.offsets[name] for name, _ in lookups]).repeat([each.size for _, each in lookups])
        index_bits = keys.size.bit_length()
        if int(self._limits[-1]).bit_length() + index_bits < 64:
            # Sorting the keys with their indices in the low bits is several times as fast as a stable `argsort`.
            keys <<= index_bits
            keys |= np.arange(keys.size)
            keys.sort()
            order = keys & ((1 << index_bits) - 1)
            keys >>= index_bits
        else:
            order = keys.argsort(kind="stable")
            keys = keys[order]
        is_first = np.empty(keys.size, bool)
        is_first[:1] = True
        np.not_equal(keys[1:], keys[:-1], out=is_first[1:])
        (starts,) = is_first.nonzero()
        return SortedKeys(keys[starts], order, starts)

    def bundle(self, keys: Keys) -> Bundle:
        """Return ascending keys of the group as the keys of its tables."""
        if len(self.offsets) == 1 or not keys.size:
            return Bundle(self.dim, dict(self._numbers[:1]), [0, keys.size], keys)
        # Leave out the tables before the first key and after the last, so that a single lookup is cheap among many.
        after_first, stop = self._limits.searchsorted(keys[[0, -1]], "right").tolist()
        limits = self._limits[after_first - 1 : stop + 1]
        bounds = keys.searchsorted(limits)
        own_keys = keys - limits[:-1].repeat(bounds[1:] - bounds[:-1])
        return Bundle(self.dim, dict(self._numbers[after_first - 1 : stop]), bounds.tolist(), own_keys)


def group_tables(
    weights: Mapping[str, SparseWeight], devices: Mapping[str, torch.device], layout: Iterable[str]
) -> dict[str, TableGroup]:
    """Return the group of each table. `layout` has the names of all tables of the job, in their order."""
    members: dict[tuple[object, ...], dict[str, SparseWeight]] = {}
    rows = 0
    full_groups = 0
    numbers = {name: number for number, name in enumerate(layout) if name in weights}
    for name in numbers:
        weight = weights[name]
        rows += len(weight.parameter)
        if rows > _MAX_GROUP_ROWS:
            rows = len(weight.parameter)
            full_groups += 1
        members.setdefault((weight.table.dim, weight.parameter.dtype, devices[name], full_groups), {})[name] = weight
    groups = [TableGroup(each, numbers, devices[next(iter(each))]) for each in members.values()]
    return {name: group for group in groups for name in group.offsets}
