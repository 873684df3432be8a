"""Computes lookups from pulled rows. The backward pass only keeps the gradient of each output, for `row_gradients`."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from paramserver.torch.adapter.pulled_rows import Found, PulledRows
from paramserver.torch.adapter.routes import LookupId
from paramserver.torch.adapter.row_gradients import IGNORED, Lookup, sum_gradients
from paramserver.torch.adapter.table_groups import Indices, TableGroup
from paramserver.torch.model.embeddings.stand_in import call_with_rows
from paramserver.wire.tensors.embeddings import Keys
from paramserver.wire.tensors.layout import Array

#: Every output begins at a multiple of this many bytes, as a new tensor would. Matrix products can round by alignment.
_ALIGNMENT = 256

#: An output needs an input that requires a gradient, or the backward pass would skip it.
_ANCHOR = torch.empty(0, device="cpu", requires_grad=True)


class _KeepGradients(torch.autograd.Function):  # type: ignore[misc]
    """Gives lookups the gradients of their outputs. Unlike leaf tensors, these outputs may be edited in place."""

    @staticmethod
    def forward(
        context: Any, _anchor: Tensor, lookups: Sequence[Lookup], compute: Callable[[], Iterable[Tensor]]
    ) -> tuple[Tensor, ...]:
        context.lookups = lookups
        context.set_materialize_grads(False)
        return tuple(compute())

    @staticmethod
    def backward(context: Any, *gradients: Tensor | None) -> tuple[None, None, None]:
        for lookup, gradient in zip(context.lookups, gradients, strict=True):
            if gradient is not None:
                lookup.add_gradient(gradient)
        return None, None, None


class _Ready(NamedTuple):
    """An output that was computed before its lookup was made."""

    found: Found
    bag: int
    output: Tensor
    lookup: Lookup


class TrainingLookups:
    """The lookups of a step that can get a gradient.

    A call of PyTorch costs more than a small lookup. So the first lookup also computes those expected lookups that had
    the same form in the last step.
    """

    def __init__(self, rows: PulledRows) -> None:
        self._rows = rows
        #: The last `_bag_size` of each lookup.
        self._bags: dict[LookupId, int] = {}
        self._ready: dict[LookupId, _Ready] = {}
        self._made: list[Lookup] = []

    def clear(self) -> None:
        """Forget the lookups of the step."""
        self._ready = {}
        self._made = []

    def look_up(
        self, name: str, function: Any, indices: Tensor, keys: Keys, options: Mapping[str, Any], zero_row: int | None
    ) -> Tensor:
        """Return the output of `embedding` or `embedding_bag`, and keep its gradient."""
        lookup_id, found = self._rows.find(name, indices, keys, is_training=True)
        bag = self._bags[lookup_id] = _bag_size(function, indices, options)
        if bag:
            ready = self._ready.pop(lookup_id, None)
            if ready is None or ready.found is not found or ready.bag != bag:
                ready = self._compute_alike(lookup_id, found, bag)
            output, lookup = ready.output, ready.lookup
        else:
            output, lookup = _compute_alone(function, indices, options, found, lookup_id, self._rows.groups[name])
        for ignored in options.get("padding_idx"), zero_row:
            if ignored is not None:
                lookup.outputs[keys == ignored] = IGNORED
        self._made.append(lookup)
        # Give the loop a node of its own, for its hooks and for `backward(inputs=…)`. Unlike a view, it has no limits.
        shape = (*indices.shape, output.shape[-1]) if function is functional.embedding else output.shape
        return torch.ops.aten._unsafe_view.default(output, shape)

    def _compute_alike(self, lookup_id: LookupId, found: Found, bag: int) -> _Ready:
        group, expected = self._rows.groups[lookup_id[0]], self._rows.expected
        alike = {lookup_id: found}
        # A table's later lookups may belong to other pieces of the batch, which need not fit in memory together.
        for other in [(name, lookup_id[1]) for name in group.offsets]:
            each = expected.get(other)
            if each and each.rows is found.rows and self._bags.get(other) == bag and not each.keys.size % bag:
                alike[other] = each
        sizes = [each.keys.size // bag for each in alike.values()]
        lookups = [
            Lookup(other, group, each.keys, each.sorted_keys, np.arange(size).repeat(bag))
            for (other, each), size in zip(alike.items(), sizes, strict=True)
        ]

        compute = partial(_sum_rows, found.rows, [each.places for each in alike.values()], bag)
        for lookup, output in zip(lookups, _KeepGradients.apply(_ANCHOR, lookups, compute), strict=True):
            self._ready[lookup.id] = _Ready(alike[lookup.id], bag, output, lookup)
        return self._ready.pop(lookup_id)

    def gradient(self, dtype: torch.dtype) -> dict[str, tuple[Keys, Array]]:
        """Return ascending keys and their gradients, for each table that a backward pass has reached."""
        return sum_gradients(self._made, dtype)


def look_up(function: Any, indices: Tensor, options: Mapping[str, Any], found: Found) -> Tensor:
    """Return what `embedding` or `embedding_bag` returns, without a gradient for the rows."""
    if function is functional.embedding:
        return torch.embedding(found.rows, found.places.view(indices.shape))
    return call_with_rows(function, indices, found.keys, found.rows, found.places, options)


def _sum_rows(rows: Tensor, places: Sequence[Tensor], bag: int) -> Sequence[Tensor]:
    """Return, for each tensor of places, the sums of the rows of each `bag` consecutive places."""
    multiple = _ALIGNMENT // math.gcd(_ALIGNMENT, rows.shape[1] * rows.itemsize)
    parts, sizes, wanted = [], list[int](), []
    for each in places:
        if gap := -(sizes[-1] if sizes else 0) % multiple:
            parts.append(each.new_zeros(gap * bag))
            sizes.append(gap)
        wanted.append(len(sizes))
        parts.append(each)
        sizes.append(each.shape[0] // bag)
    indices = parts[0] if len(parts) == 1 else torch.cat(parts)
    if bag == 1:
        whole = rows.index_select(0, indices)
    else:
        whole = functional.embedding_bag(indices.view(-1, bag), rows, mode="sum")
    if len(parts) == 1:
        return [whole]
    # The pieces do not overlap, so editing one in place is safe. `split` would forbid it.
    pieces = whole.unsafe_split_with_sizes(sizes)
    return [pieces[number] for number in wanted]


def _bag_size(function: Any, indices: Tensor, options: Mapping[str, Any]) -> int:
    """Return n if each row of the output is the sum of n consecutive rows; otherwise 0."""
    if options["scale_grad_by_freq"]:
        return 0
    if function is functional.embedding:
        return 1
    extras = options["offsets"], options["per_sample_weights"], options["padding_idx"]
    is_plain = options["mode"] == "sum" and not options["include_last_offset"] and all(each is None for each in extras)
    return indices.shape[1] if is_plain and indices.ndim == 2 else 0


def _compute_alone(
    function: Any, indices: Tensor, options: Mapping[str, Any], found: Found, lookup_id: LookupId, group: TableGroup
) -> tuple[Tensor, Lookup]:
    keys = found.keys
    if (outputs := _bags_of(indices, options)) is not None:
        lookup = Lookup(lookup_id, group, keys, found.sorted_keys, outputs)
        (output,) = _KeepGradients.apply(_ANCHOR, [lookup], lambda: [look_up(function, indices, options, found)])
        if options["mode"] == "mean":
            counted = outputs if options["padding_idx"] is None else outputs[keys != options["padding_idx"]]
            lookup.counts = np.bincount(counted, minlength=len(output))
        return output, lookup
    # Keep the gradient of the distinct rows instead, and leave the rest to PyTorch.
    _, firsts, places = np.unique(keys, return_index=True, return_inverse=True)
    lookup = Lookup(lookup_id, group, keys, found.sorted_keys, np.full(keys.size, IGNORED))
    lookup.outputs[firsts] = np.arange(firsts.size)
    (rows,) = _KeepGradients.apply(_ANCHOR, [lookup], lambda: [found.rows.index_select(0, found.places[firsts])])
    return call_with_rows(function, indices, keys, rows, torch.from_numpy(places), options), lookup


def _bags_of(indices: Tensor, options: Mapping[str, Any]) -> Indices | None:
    """Return the bag of each id; None unless the bags are valid, and are plain sums or means."""
    if options["scale_grad_by_freq"] or options["mode"] == "max" or options["per_sample_weights"] is not None:
        return None
    count, offsets, has_end = indices.numel(), options["offsets"], options["include_last_offset"]
    if indices.ndim == 2 and not has_end:
        return np.arange(len(indices)).repeat(indices.shape[1])
    if indices.ndim != 1 or offsets is None or offsets.ndim != 1 or offsets.is_floating_point():
        return None
    bounds = offsets.cpu().numpy()
    sizes = np.diff(bounds if has_end else np.append(bounds, count))
    return np.arange(sizes.size).repeat(sizes) if sizes.sum() == count and (sizes >= 0).all() else None
