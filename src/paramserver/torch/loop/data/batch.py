"""One batch, and how its rows are divided into parts."""

from __future__ import annotations

import copy
import dataclasses
import logging
from collections.abc import Callable, MutableMapping
from typing import Any, NamedTuple

import numpy as np
import torch

from paramserver.torch.loop.data.digests import data_digest
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

_SCALAR = bool | int | float | str | bytes | np.generic | None

_REMEDY = (
    "Zipped loaders need drop_last=True, and batch sizes that are multiples of the smallest. Otherwise pass a single "
    "DataLoader, or loop over run.steps(count) and select the rows of each part with step.part and run.shards"
)


class DivisibleBatch(NamedTuple):
    """A batch of which any part can be loaded."""

    #: The rows of each part. A small batch has fewer parts than the run has shards.
    sizes: list[int]
    load: Callable[[int], Any]
    #: Returns the `data_digest` by which processes compare the batch.
    digest: Callable[[], str]


def part_sizes(rows: int, full: int, shards: int) -> list[int]:
    """Return the sizes of the parts of a batch, if full batches have `full` rows.

    A short batch has fewer parts rather than smaller ones. Rows stay in pairs, because batch normalisation and mixup
    need at least two.
    """
    count = max(1, min(rows // 2, shards, round(rows * shards / (full or 1))))
    pairs, extra_pairs = divmod(rows // 2, count)
    sizes = [2 * (pairs + 1) if number < extra_pairs else 2 * pairs for number in range(count)]
    sizes[-1] += rows % 2
    return sizes


def rows_of(sizes: list[int], part: int) -> slice:
    """Return the slice of the batch's rows that belongs to a part."""
    return slice(sum(sizes[:part]), sum(sizes[: part + 1]))


def split(batch: Any, shards: int, dim: int | None) -> DivisibleBatch:
    """Divide a finished batch along a dimension of its tensors. A number has no rows, so every part gets it.

    Args:
        dim: None if the user has not chosen one. It is then 0.

    Raises:
        RequestError: if there are several shards, and it is not clear what the rows are.
    """
    entries: list[Any] = []
    lengths: list[int] = []
    axis = dim or 0
    try:
        _map_rows(batch, entries.append)
        lengths = sorted({_length(each, axis) for each in entries})
        # In a batch from zip(labelled, unlabelled), each part needs the same share of both.
        is_zipped = isinstance(batch, tuple) and any(isinstance(each, list | MutableMapping) for each in batch)
        if len(lengths) > 1 and not (is_zipped and lengths[0] and not any(each % lengths[0] for each in lengths)):
            raise TypeError(f"its entries have different numbers of rows, {lengths}")
    except (TypeError, IndexError) as error:
        if shards > 1:
            raise RequestError(f"the batch cannot be divided into parts: {error}. {_REMEDY}") from None
    rows = min(lengths, default=1)
    widths = {getattr(each, "shape", ())[1:2] for each in entries}
    sizes = part_sizes(rows, rows, shards) if lengths else [1] * shards
    if shards > 1 and dim is None and len(widths) == 1 and all(widths):
        warn_once(log, "batches are divided along dimension 0. If that is the time, use step.split(batch, dim=1)")

    def load(part: int) -> Any:
        def select(values: Any) -> Any:
            return _select(values, rows_of([size * _length(values, axis) // (rows or 1) for size in sizes], part), axis)

        return batch if shards == 1 else _map_rows(batch, select)

    return DivisibleBatch(sizes, load, lambda: data_digest(batch))


def tensors_of(batch: Any) -> list[torch.Tensor]:
    """Return the tensors in any tuples, lists and dicts."""
    if isinstance(batch, torch.Tensor):
        return [batch]
    if isinstance(batch, MutableMapping):
        return tensors_of([*batch.values()])
    if isinstance(batch, list | tuple):
        return [tensor for entry in batch for tensor in tensors_of(entry)]
    return []


def _length(values: Any, dim: int) -> int:
    return len(values) if isinstance(values, list | tuple) else int(values.shape[dim])


def _select(values: Any, rows: slice, dim: int) -> Any:
    if isinstance(values, list | tuple):
        return values[rows]
    selected = values[(slice(None),) * (dim % values.ndim) + (rows,)]
    # A copy, because the loop may change its part in place, and the part may be computed again.
    return selected.clone() if isinstance(selected, torch.Tensor) else selected.copy()


def _map_rows(value: Any, function: Callable[[Any], Any]) -> Any:
    """Apply a function to everything in a batch that has rows: tensors, arrays, and lists of numbers or strings."""
    if isinstance(value, torch.Tensor | np.ndarray):
        return function(value) if value.ndim else value
    if isinstance(value, _SCALAR):
        return value
    if isinstance(value, MutableMapping):
        mapped = copy.copy(value)
        mapped.update({key: _map_rows(each, function) for key, each in value.items()})
        return mapped
    if dataclasses.is_dataclass(value):
        other = copy.copy(value)
        vars(other).update(_map_rows(vars(value), function))
        return other
    if not isinstance(value, list | tuple) or isinstance(value, torch.nn.utils.rnn.PackedSequence):
        raise TypeError(f"it holds a {type(value).__name__}")
    if value and all(isinstance(each, _SCALAR if isinstance(value, list) else str) for each in value):
        return function(value)
    return getattr(value, "_make", type(value))([_map_rows(each, function) for each in value])
