"""Learns which part of a batch each lookup gets, so that the rows of all lookups can be pulled at once.

A route is only a guess. Every lookup compares its ids with the expected ones, so a wrong route costs only time.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from paramserver.wire.tensors.embeddings import MAX_TABLES, Keys

#: A table, and the number of earlier lookups in it during the same step or call of the model.
LookupId = tuple[str, int]

#: Ids are also kept among the floats of a matrix of features.
_ID_TYPES = {torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.float32, torch.float64}
#: The most slices of one axis that a search compares.
_MAX_SLICES = 256
#: A longer list or dict is data, such as a graph, and not a tensor for each table.
_MAX_ITEMS = 2 * MAX_TABLES
_MAX_DEPTH = 6

#: The most tensors that are kept because lookups have got parts of them.
_MAX_BASES = 8

#: Names a tensor in every step: its number in the batch and the arguments, or the first lookup of a part of it.
_Source = int | LookupId
#: Selects a part of a tensor along one axis, or all of it.
_Slices = tuple[slice, ...]


class Routes:
    """The routes of the lookups of a step, or of one call of the model. A route leads to a part of a tensor."""

    def __init__(self) -> None:
        self._routes = defaultdict[_Source, dict[LookupId, _Slices]](dict)
        self._sources: dict[LookupId, _Source] = {}
        #: How often in a row each lookup was not expected.
        self._misses = Counter[LookupId]()
        self.begin([])

    def begin(self, batch: Sequence[Any]) -> None:
        """Forget the offered tensors, and begin again with those of a batch."""
        #: The batch, the latest arguments and the latest bases. A tensor becomes an array when it is read.
        self._tensors: dict[_Source, Any] = dict(enumerate(batch))
        self.has_batch = bool(batch)
        self._arguments = range(len(batch), len(batch))
        self._bases: dict[_Source, torch.Tensor] = {}
        self._counts: dict[str, int] = {}
        #: The tensors whose routes have not been followed.
        self._new: list[_Source] = [*self._tensors]

    def offer(self, arguments: Sequence[Any]) -> None:
        """Replace the tensors of the model's previous call with those of the next one."""
        for number in self._arguments:
            del self._tensors[number]
        self._arguments = range(self._arguments.stop, self._arguments.stop + len(arguments))
        self._tensors.update(zip(self._arguments, arguments, strict=True))
        self._new += self._arguments

    def new_base(self, ids: torch.Tensor) -> torch.Tensor | None:
        """Return the tensor of which these ids are a part, unless it has been offered or is a whole data set."""
        base = ids._base
        if base is None or not ids.numel() < base.numel() <= _MAX_SLICES * ids.numel():
            return None
        return None if any(each is base for each in self._bases.values()) else base

    def offer_base(self, lookup: LookupId, base: torch.Tensor) -> None:
        """Add the tensor of which a lookup's ids are a part. Other lookups often get its other columns."""
        if len(self._bases) == _MAX_BASES:
            oldest = next(iter(self._bases))
            del self._bases[oldest], self._tensors[oldest]
        self._bases[lookup] = self._tensors[lookup] = base
        self._new.append(lookup)

    def next_lookup(self, table: str) -> LookupId:
        """Count a lookup, and return its id."""
        number = self._counts.get(table, 0)
        self._counts[table] = number + 1
        return table, number

    def follow(self) -> dict[LookupId, Keys]:
        """Return a copy of the ids that the coming lookups will probably get. Each is returned only once."""
        new = [each for each in self._new if each in self._routes and each in self._tensors]
        self._new = []
        return {lookup: self._keys(source, slices) for source in new for lookup, slices in self._routes[source].items()}

    def confirm(self, lookup: LookupId) -> None:
        """Note that a lookup got the expected ids."""
        self._misses.pop(lookup, None)

    def forget(self, lookups: Iterable[LookupId]) -> None:
        """Stop expecting these lookups."""
        for lookup in lookups:
            if lookup in self._sources:
                del self._routes[self._sources.pop(lookup)][lookup]

    def learn(self, lookup: LookupId, keys: Keys) -> None:
        """Search the offered tensors for ids that were not expected."""
        if not (self._tensors and keys.size):
            return
        self.forget([lookup])
        misses = self._misses[lookup] = self._misses[lookup] + 1
        # Computed and random ids are never found, so search after 1, 2, 4, 8, … misses.
        if misses.bit_count() > 1:
            return
        for source in self._tensors:
            for slices in self._candidates(source, keys):
                if np.array_equal(self._keys(source, slices), keys):
                    self._routes[source][lookup] = slices
                    self._sources[lookup] = source
                    return

    def _candidates(self, source: _Source, keys: Keys) -> Iterator[_Slices]:
        shape = self._tensors[source].shape
        size = math.prod(shape)
        if size == keys.size:
            yield ()
        if size <= keys.size:
            return
        for axis, length in enumerate(shape):
            width, rest = divmod(keys.size * length, size)
            if rest or not (values := self._array(source)).size:
                continue
            edge = values[(0,) * axis + (slice(length - width + 1),) + (0,) * (len(shape) - axis - 1)]
            for start in np.flatnonzero(edge == keys[0])[:_MAX_SLICES].tolist():
                # Count from the nearer end, so that `[:, 0]` and `[:, :-1]` also fit batches of another length.
                bounds = (each if 2 * each < length else each - length or None for each in (start, start + width))
                yield (slice(None),) * axis + (slice(*bounds),)

    def _array(self, source: _Source) -> NDArray[Any]:
        """Return a tensor's values; none if it has no memory of its own, as under `torch.vmap`."""
        if not isinstance(tensor := self._tensors[source], np.ndarray):
            try:
                self._tensors[source] = (tensor.detach() if tensor.requires_grad else tensor).cpu().numpy()
            except (RuntimeError, TypeError):
                self._tensors[source] = np.empty(0, np.int64)
        return self._tensors[source]  # type: ignore[no-any-return]

    def _keys(self, source: _Source, slices: _Slices) -> Keys:
        values = self._array(source)
        values = values[slices[: values.ndim]]
        if values.dtype.kind == "f":
            with np.errstate(invalid="ignore"):
                return values.astype(np.int64, order="C").ravel()
        return values.astype(np.int64, order="C").ravel()


def tensors_in(value: Any) -> list[Any]:
    """Return the tensors and arrays in a batch or among arguments that could hold ids."""
    found = []
    level = [value]
    for _ in range(_MAX_DEPTH):
        parts: list[Any] = []
        for each in level:
            if isinstance(each, torch.Tensor):
                if each.dtype in _ID_TYPES and each.layout is torch.strided and not (each.is_nested or each.is_meta):
                    found.append(each)
            elif type(each) is np.ndarray:
                found += [each] if each.dtype.kind in "iuf" else []
            elif isinstance(each, list | tuple | Mapping):
                if len(parts) + len(each) <= _MAX_ITEMS:
                    parts += each.values() if isinstance(each, Mapping) else each
            elif is_dataclass(each) and len(parts) < _MAX_ITEMS:
                parts += getattr(each, "__dict__", {}).values()
        if not (level := parts):
            break
    return found
