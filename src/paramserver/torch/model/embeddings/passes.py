"""Runs a module with stand-ins for its sparse weights, and supplies the rows that they look up."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from paramserver.torch.model.embeddings.stand_in import LocalStandIn, RowSource
from paramserver.torch.model.embeddings.weights import SparseWeight, replaced
from paramserver.wire.errors import ModelError
from paramserver.wire.tensors.embeddings import Keys, Table, initial_rows

#: Number of made-up rows for each table. It is a prime, so that regularly spaced keys get different rows.
_MADE_UP_ROWS = 61


class _AllLookupsKnown(Exception):
    """Ends a forward pass early, once all of its lookups are known."""


class SparseEmbeddings:
    """Finds the rows that a batch looks up, and lets the module compute with these alone.

    The module's own weights are never read, written or moved.

    Args:
        weights: the sparse weights of the module.
        device: the device on which the module computes.
    """

    def __init__(self, weights: Mapping[str, SparseWeight], device: torch.device) -> None:
        self.weights = weights
        self._device = device
        # Every pass uses the same objects, so that `torch.compile` does not compile again.
        self._stand_ins = {
            name: LocalStandIn(name, weight, device, partial(self._made_up, name)) for name, weight in weights.items()
        }
        #: Whether a training pass calls each embedding once, as nearly all modules do; None before the first pass.
        self._is_simple: bool | None = None

    def training_keys(self, forward: Callable[[], object]) -> dict[str, Keys]:
        """Return the `keys` of a training pass. The pass stops as soon as they are known."""
        once_each = {name: len(weight.layers) for name, weight in self.weights.items()}
        lookups = self._record(forward, sum(once_each.values()) if self._is_simple else None)
        if self._is_simple is None:
            self._is_simple = {name: len(each) for name, each in lookups.items()} == once_each
        return {name: _distinct(each) for name, each in lookups.items()}

    def keys(self, forward: Callable[[], object]) -> dict[str, Keys]:
        """Run a function with made-up rows. Return the keys that it looks up, sorted and distinct, by table."""
        return {name: _distinct(each) for name, each in self._record(forward, None).items()}

    def with_made_up_rows(self) -> AbstractContextManager[None]:
        """Give the module rows that depend only on their keys."""
        return self._with_sources({name: partial(self._made_up, name) for name in self.weights})

    def with_tables(self, params: Mapping[str, Any]) -> AbstractContextManager[None]:
        """Give the module any row that it looks up. Each table in `params` is a whole weight or a `StoredTable`."""
        return self._with_sources(
            {name: partial(read_rows, params[name], weight.parameter.dtype) for name, weight in self.weights.items()}
        )

    @contextmanager
    def with_rows(self, keys: Mapping[str, Keys], params: Mapping[str, Any]) -> Iterator[dict[str, torch.Tensor]]:
        """Give the module the rows of these keys. Yield the rows as tensors, which receive the gradients.

        Raises:
            ModelError: if the module uses any other row.
        """
        rows = {name: self._tensor(name, np.array(params[name])).requires_grad_() for name in self.weights}

        def find(name: str, wanted: Keys) -> tuple[torch.Tensor, NDArray[np.int64]]:
            pulled = keys[name]
            places = np.searchsorted(pulled, wanted)
            if len(pulled) != len(rows[name]) or (places == len(pulled)).any() or (pulled[places] != wanted).any():
                raise ModelError(
                    f"the module uses rows of {name} that it did not look up just before with the same batch. An "
                    "embedding with sparse=True has only the rows that the batch looks up, whatever the values of the "
                    "parameters are: set sparse=False"
                )
            return rows[name], places

        with self._with_sources({name: partial(find, name) for name in self.weights}):
            yield rows
        for name, weight in self.weights.items():
            if weight.parameter.grad is not None:
                raise self._stand_ins[name].refusal("a reference that was taken before the step")

    def _record(self, forward: Callable[[], object], max_lookups: int | None) -> dict[str, list[Keys]]:
        """Return the keys of each lookup, by table."""
        lookups = {name: list[Keys]() for name in self.weights}
        count = 0

        def record(name: str, keys: Keys) -> tuple[torch.Tensor, NDArray[np.int64]]:
            nonlocal count
            lookups[name].append(keys)
            count += 1
            if count == max_lookups:
                raise _AllLookupsKnown
            return self._made_up(name, keys)

        sources = {name: partial(record, name) for name in self.weights}
        with self._with_sources(sources), torch.no_grad(), suppress(_AllLookupsKnown):
            forward()
        return lookups

    @contextmanager
    def _with_sources(self, sources: Mapping[str, RowSource]) -> Iterator[None]:
        for name, stand_in in self._stand_ins.items():
            stand_in.source = sources[name]
        try:
            with replaced(self.weights, self._stand_ins):
                yield
        finally:
            # Free the rows.
            for name, stand_in in self._stand_ins.items():
                stand_in.source = partial(self._made_up, name)

    def _made_up(self, name: str, keys: Keys) -> tuple[torch.Tensor, NDArray[np.int64]]:
        return self._made_up_rows[name], keys % _MADE_UP_ROWS

    @cached_property
    def _made_up_rows(self) -> dict[str, torch.Tensor]:
        # Not zeros, because a module may divide by the length of a row.
        keys = np.arange(_MADE_UP_ROWS, dtype=np.int64)
        return {
            name: self._tensor(name, initial_rows(0, name, Table(weight.table.dim, 1.0), keys, np.dtype(np.float32)))
            for name, weight in self.weights.items()
        }

    def _tensor(self, name: str, rows: NDArray[Any]) -> torch.Tensor:
        return torch.from_numpy(rows).to(self._device, self.weights[name].parameter.dtype)


def read_rows(table: Any, dtype: torch.dtype, keys: Keys) -> tuple[torch.Tensor, NDArray[np.int64]]:
    """Read rows from a whole weight or a `StoredTable`, as a `RowSource` does."""
    if keys.size and keys.max() < 4 * keys.size:
        # Counting is faster than sorting if the keys, which are never negative, lie in a short range.
        is_used = np.bincount(keys) > 0
        distinct, places = np.flatnonzero(is_used), is_used.cumsum()[keys] - 1
    else:
        distinct, places = np.unique(keys, return_inverse=True)
    return torch.from_numpy(table[distinct]).to(dtype), places


def _distinct(lookups: list[Keys]) -> Keys:
    """Return the unique values in ascending order. `np.unique` takes several times as long."""
    keys = np.sort(np.concatenate([np.empty(0, np.int64), *lookups]))
    is_first = np.ones(keys.size, bool)
    np.not_equal(keys[1:], keys[:-1], out=is_first[1:])
    return keys[is_first]
