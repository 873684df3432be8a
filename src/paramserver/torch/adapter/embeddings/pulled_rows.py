"""Finds the rows of each lookup. One pull brings those of all lookups that are expected or announced."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from paramserver.torch.adapter.embeddings.routes import LookupId, Routes, tensors_in
from paramserver.torch.adapter.embeddings.table_groups import Indices, SortedKeys, TableGroup
from paramserver.torch.model.embeddings.stand_in import check_range
from paramserver.torch.model.embeddings.weights import SparseWeight
from paramserver.wire.tensors.embeddings import Keys
from paramserver.wire.tensors.layout import Array
from paramserver.worker.exchange.row_bundles import Bundle

#: Returns a new array with the rows of each bundle.
Pull = Callable[[Sequence[Bundle]], Sequence[Array]]


class Found(NamedTuple):
    """Where the rows of a lookup are."""

    #: The ids, flattened.
    keys: Keys
    #: All rows that one pull has brought for the table's group.
    rows: Tensor
    #: The index of each key's row.
    places: Indices
    #: The keys of all lookups that share `rows`, in the order of their ids; None if this one is not among them.
    sorted_keys: SortedKeys | None


class PulledRows:
    """The rows that were pulled for the current step, or for the current call of the model between steps."""

    def __init__(self, weights: Mapping[str, SparseWeight], groups: Mapping[str, TableGroup], pull: Pull) -> None:
        self.groups = groups
        self._sizes = {name: len(weight.parameter) for name, weight in weights.items()}
        self._pull = pull
        #: Lookups with and without gradients have separate routes, because a loop may validate in any step.
        self._routes = {True: Routes(), False: Routes()}
        self._expected: dict[bool, dict[LookupId, Found]] = {True: {}, False: {}}
        #: The latest `prefetch` of each table.
        self._prefetched: dict[str, Found] = {}

    @property
    def expected(self) -> Mapping[LookupId, Found]:
        """The lookups of training that were pulled, but not yet made."""
        return self._expected[True]

    def begin(self, batch: Any) -> None:
        """Forget all rows, and expect lookups of the ids in a batch."""
        self._begin(True, tensors_in(batch))
        self._begin(False, [])
        self._prefetched = {}

    def offer(self, arguments: Any, is_training: bool) -> None:
        """Expect lookups of the ids among the arguments of the model."""
        tensors = tensors_in(arguments)
        self._begin(False, tensors)
        if is_training:
            self._routes[True].offer(tensors)

    def _begin(self, is_training: bool, tensors: list[Any]) -> None:
        # The rows of these lookups were pulled in vain.
        self._routes[is_training].forget(self._expected[is_training])
        self._routes[is_training].begin(tensors)
        self._expected[is_training] = {}

    def prefetch(self, keys: Mapping[str, Keys]) -> None:
        """Pull rows that any of the coming lookups may use."""
        # A lookup of an invalid id raises its own error.
        valid = {(name, 0): each[(each >= 0) & (each < self._sizes[name])] for name, each in keys.items()}
        self._prefetched |= {name: found for (name, _), found in self._pull_together(valid).items()}

    def find(self, name: str, indices: Tensor, keys: Keys, is_training: bool) -> tuple[LookupId, Found]:
        """Return the rows of a lookup. If they are missing, pull them with those of all expected lookups.

        Raises:
            IndexError: if a key is beyond the table.
        """
        routes, expected = self._routes[is_training], self._expected[is_training]
        lookup = routes.next_lookup(name)
        found = expected.pop(lookup, None)
        if found is not None and found.keys.tobytes() == keys.tobytes():
            routes.confirm(lookup)
            return lookup, found
        check_range(name, keys, self._sizes[name])
        if (found := self._find_prefetched(name, keys)) is not None:
            return lookup, found
        if (base := routes.new_base(indices)) is not None:
            if lookup[1] and not (is_training or routes.has_batch):
                # A validation that never calls the model itself has begun its next batch.
                self._begin(False, [])
                lookup, expected = routes.next_lookup(name), self._expected[False]
            routes.offer_base(lookup, base)
        wanted = self._without_invalid(routes.follow())
        if lookup in wanted and wanted[lookup].tobytes() == keys.tobytes():
            routes.confirm(lookup)
        else:
            routes.learn(lookup, keys)
        expected |= self._pull_together(wanted | {lookup: keys})
        return lookup, expected.pop(lookup)

    def _without_invalid(self, guesses: dict[LookupId, Keys]) -> dict[LookupId, Keys]:
        """Drop the guesses that have a key beyond their table."""
        if not (filled := {lookup: keys for lookup, keys in guesses.items() if keys.size}):
            return guesses
        *starts, _ = accumulate([keys.size for keys in filled.values()], initial=0)
        # A negative key is the largest as an unsigned number.
        largest = np.maximum.reduceat(np.concatenate([*filled.values()]).view(np.uint64), starts)
        for lookup, key in zip(filled, largest.tolist(), strict=True):
            if key >= self._sizes[lookup[0]]:
                del guesses[lookup]
        return guesses

    def _find_prefetched(self, name: str, keys: Keys) -> Found | None:
        found = self._prefetched.get(name)
        if found is None or np.array_equal(found.keys, keys):
            return found
        assert found.sorted_keys is not None
        places = found.sorted_keys.find(keys + self.groups[name].offsets[name])
        if places.size < keys.size:
            return None
        return Found(keys, found.rows, places, None)

    def _pull_together(self, wanted: Mapping[LookupId, Keys]) -> dict[LookupId, Found]:
        """Pull in one round trip, and copy the rows of each group to its device."""
        members: dict[TableGroup, list[LookupId]] = {}
        for lookup in sorted(wanted):
            members.setdefault(self.groups[lookup[0]], []).append(lookup)
        sorted_keys = {group: group.sort([(each[0], wanted[each]) for each in own]) for group, own in members.items()}
        pulled = self._pull([group.bundle(each.distinct) for group, each in sorted_keys.items()])
        found = {}
        for (group, order), values in zip(sorted_keys.items(), pulled, strict=True):
            if group.zero_keys.size:
                values[order.find(group.zero_keys)] = 0
            rows = torch.from_numpy(values).to(group.device, group.dtype)
            places, start = order.places(), 0
            for lookup in members[group]:
                keys = wanted[lookup]
                found[lookup] = Found(keys, rows, places[start : start + keys.size], order)
                start += keys.size
        return found
