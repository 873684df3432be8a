"""Computes lookups from pulled rows. The backward pass only keeps the gradient of each output, for `row_gradients`."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from paramserver.torch.adapter.embeddings.pulled_rows import Found, PulledRows
from paramserver.torch.adapter.embeddings.routes import LookupId
from paramserver.torch.adapter.embeddings.row_gradients import IGNORED, Lookup, keep_gradients, sum_gradients
from paramserver.torch.adapter.embeddings.shown_gradients import ShownGradient
from paramserver.torch.adapter.embeddings.table_groups import Indices, TableGroup
from paramserver.torch.model.embeddings.stand_in import call_with_rows
from paramserver.torch.model.embeddings.weights import SparseWeight
from paramserver.wire.tensors.embeddings import Keys
from paramserver.worker.exchange.row_bundles import BundleRows

#: Every output begins at a multiple of this many bytes, as a new tensor would. Matrix products can round by alignment.
_ALIGNMENT = 256

#: An output needs an input that requires a gradient, or the backward pass would skip it.
_ANCHOR = torch.empty(0, device="cpu", requires_grad=True)

_unsafe_view = torch.ops.aten._unsafe_view.default

#: Takes the gradient of each output.
_Keep = Callable[[Sequence["Tensor | None"]], None]


class _KeepGradients(torch.autograd.Function):  # type: ignore[misc]
    """Gives lookups the gradients of their outputs. Unlike leaf tensors, these outputs may be edited in place."""

    @staticmethod
    def forward(
        context: Any, _anchor: Tensor, keep: _Keep, compute: Callable[[], Iterable[Tensor]]
    ) -> tuple[Tensor, ...]:
        context.keep = keep
        context.set_materialize_grads(False)
        return tuple(compute())

    @staticmethod
    def backward(context: Any, *gradients: Tensor | None) -> tuple[None, None, None]:
        context.keep(gradients)
        return None, None, None


class _Ready(NamedTuple):
    """An output that was computed before its lookup was made."""

    found: Found
    output: Tensor
    lookup: Lookup


class TrainingLookups:
    """The lookups of a step that can get a gradient.

    A call of PyTorch costs more than a small lookup. So the first lookup also computes the expected ones, in the form
    that they had in the last step.

    Args:
        frozen: the names of the tables that are frozen at the moment. The caller keeps it up to date.
    """

    def __init__(self, rows: PulledRows, frozen: Collection[str]) -> None:
        self._rows = rows
        self._frozen = frozen
        #: The `.grad` that the loop has read of each table, until the next backward pass.
        self._shown: dict[str, ShownGradient] = {}
        #: The last `_bag_size` of each lookup.
        self._bags: dict[LookupId, int] = {}
        self._ready: dict[LookupId, _Ready] = {}
        self._made: list[Lookup] = []

    def clear(self) -> None:
        """Forget the lookups of the step."""
        self._ready = {}
        self._made = []
        self._shown = {}

    def look_up(
        self, name: str, function: Any, indices: Tensor, keys: Keys, options: Mapping[str, Any], zero_row: int | None
    ) -> Tensor:
        """Return the output of `embedding` or `embedding_bag`, and keep its gradient."""
        lookup_id, found = self._rows.find(name, indices, keys, is_training=True)
        if name in self._frozen:
            self._bags.pop(lookup_id, None)
            return look_up(function, indices, options, found)
        bag = self._bags[lookup_id] = _bag_size(function, indices, options)
        if bag:
            ready = self._ready.pop(lookup_id, None)
            if ready is None or ready.found is not found or ready.lookup.bag != bag:
                ready = self._compute_expected(lookup_id, found, bag)
            output, lookup = ready.output, ready.lookup
        else:
            output, lookup = _compute_alone(
                function, indices, options, found, lookup_id, self._rows.groups[name], self._keep
            )
        for ignored in options.get("padding_idx"), zero_row:
            if ignored is not None:
                lookup.ignore(ignored)
        self._made.append(lookup)
        # Give the loop a node of its own, for its hooks and for `backward(inputs=…)`. Unlike a view, it has no limits.
        shape = (*indices.shape, output.shape[-1]) if function is functional.embedding else output.shape
        return _unsafe_view(output, shape)

    def _compute_expected(self, lookup_id: LookupId, found: Found, bag: int) -> _Ready:
        group, expected = self._rows.groups[lookup_id[0]], self._rows.expected
        by_bag = {bag: {lookup_id: found}}
        # A table's later lookups may belong to other pieces of the batch, which need not fit in memory together.
        others = [(name, lookup_id[1]) for name in group.offsets] if expected else []
        for other in others:
            each, own_bag = expected.get(other), self._bags.get(other)
            if each and own_bag and each.rows is found.rows and not each.keys.size % own_bag:
                by_bag.setdefault(own_bag, {})[other] = each
        lookups, founds = [], list[Found]()
        for own_bag, alike in by_bag.items():
            lookups += [Lookup(other, group, each.keys, each.sorted_keys, own_bag) for other, each in alike.items()]
            founds += alike.values()

        def compute() -> Iterator[Tensor]:
            for own_bag, alike in by_bag.items():
                yield from _sum_rows(found.rows, [each.places for each in alike.values()], own_bag)

        outputs = _KeepGradients.apply(_ANCHOR, partial(self._keep, lookups), compute)
        for each, output, lookup in zip(founds, outputs, lookups, strict=True):
            self._ready[lookup.id] = _Ready(each, output, lookup)
        return self._ready.pop(lookup_id)

    def gradient(self, dtype: torch.dtype) -> tuple[list[BundleRows], set[str]]:
        """Return the gradients of the rows that a backward pass has reached, and the names of their tables."""
        self._settle()
        return sum_gradients(self._made, dtype), {each.id[0] for each in self._made if each.gradient is not None}

    @property
    def has_gradient(self) -> bool:
        """Whether a backward pass has reached any lookup."""
        return any(each.gradient is not None for each in self._made)

    def _keep(self, lookups: Sequence[Lookup], gradients: Sequence[Tensor | None]) -> None:
        self._settle()
        if self._frozen:
            # As in PyTorch, a table that was frozen after its lookup gets no gradient either.
            pairs = zip(lookups, gradients, strict=True)
            gradients = [None if lookup.id[0] in self._frozen else gradient for lookup, gradient in pairs]
        keep_gradients(lookups, gradients)

    def gradient_of(self, name: str, weight: SparseWeight) -> Tensor | None:
        """Return a table's `.grad`."""
        if name not in self._shown:
            if not (lookups := [each for each in self._made if each.gradient is not None and each.id[0] == name]):
                return None
            self._shown[name] = ShownGradient(name, weight, lookups)
        return self._shown[name].tensor

    def drop_gradient(self, name: str) -> None:
        """Forget a table's gradient so far. Later backward passes can still reach its lookups."""
        self._shown.pop(name, None)
        for lookup in self._made:
            if lookup.id[0] == name:
                lookup.gradient = lookup.summed_keys = None

    def _settle(self) -> None:
        """Apply or refuse what the loop has done to a `.grad`."""
        while self._shown:
            name, shown = self._shown.popitem()
            if shown.was_cleared():
                self.drop_gradient(name)


def look_up(function: Any, indices: Tensor, options: Mapping[str, Any], found: Found) -> Tensor:
    """Return what `embedding` or `embedding_bag` returns, without a gradient for the rows."""
    if function is functional.embedding:
        return torch.embedding(found.rows, torch.from_numpy(found.places.reshape(indices.shape)).to(found.rows.device))
    return call_with_rows(function, indices, found.keys, found.rows, found.places, options)


def _sum_rows(rows: Tensor, places: Sequence[Indices], bag: int) -> Sequence[Tensor]:
    """Return, for each array of places, the sums of the rows of each `bag` consecutive places."""
    multiple = _ALIGNMENT // math.gcd(_ALIGNMENT, rows.shape[1] * rows.itemsize)
    parts, sizes, wanted = [], list[int](), []
    for each in places:
        if gap := -(sizes[-1] if sizes else 0) % multiple:
            parts.append(np.zeros(gap * bag, np.int64))
            sizes.append(gap)
        wanted.append(len(sizes))
        parts.append(each)
        sizes.append(each.size // bag)
    indices = torch.from_numpy(parts[0] if len(parts) == 1 else np.concatenate(parts)).to(rows.device)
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
    function: Any,
    indices: Tensor,
    options: Mapping[str, Any],
    found: Found,
    lookup_id: LookupId,
    group: TableGroup,
    keep: Callable[..., None],
) -> tuple[Tensor, Lookup]:
    keys = found.keys
    if (outputs := _bags_of(indices, options)) is not None:
        lookup = Lookup(lookup_id, group, keys, found.sorted_keys, outputs=outputs)
        (output,) = _KeepGradients.apply(
            _ANCHOR, partial(keep, [lookup]), lambda: [look_up(function, indices, options, found)]
        )
        if options["mode"] == "mean":
            counted = outputs if options["padding_idx"] is None else outputs[keys != options["padding_idx"]]
            lookup.counts = np.bincount(counted, minlength=len(output))
        return output, lookup
    # Keep the gradient of the distinct rows instead, and leave the rest to PyTorch.
    _, firsts, places = np.unique(keys, return_index=True, return_inverse=True)
    outputs = np.full(keys.size, IGNORED)
    outputs[firsts] = np.arange(firsts.size)
    lookup = Lookup(lookup_id, group, keys, found.sorted_keys, outputs=outputs)
    (rows,) = _KeepGradients.apply(
        _ANCHOR, partial(keep, [lookup]), lambda: _sum_rows(found.rows, [found.places[firsts]], 1)
    )
    return call_with_rows(function, indices, keys, rows, places, options), lookup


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
