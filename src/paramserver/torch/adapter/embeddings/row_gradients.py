"""Turns the gradients of a step's lookups into those of their rows, with one sum for each group of tables.

The terms of that sum and their order depend only on the lookups, and never on how their rows were pulled. So a
restarted rank, which expects nothing, computes the same bits.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from operator import attrgetter

import numpy as np
import torch
from torch import Tensor

from paramserver.torch.adapter.embeddings.routes import LookupId
from paramserver.torch.adapter.embeddings.table_groups import Indices, SortedKeys, TableGroup
from paramserver.wire.tensors.embeddings import Keys
from paramserver.worker.exchange.row_bundles import BundleRows

#: In `Lookup.outputs`, marks a key that gets no gradient. It stays negative when offsets are added.
IGNORED = -(2**62)

#: From this many values on, a table's later lookups in a step keep only a sum for each key. A loop that accumulates
#: gradients over many pieces would otherwise hold the outputs' gradients of all of them.
_MIN_SUMMED_VALUES = 1 << 14

#: `embedding_bag` wakes PyTorch's threads for any sum, and they then spin for milliseconds. Smaller sums avoid it.
_MIN_THREADED_VALUES = 1 << 15


@dataclass(slots=True)
class Lookup:
    """What a lookup leaves for the push."""

    id: LookupId
    group: TableGroup
    keys: Keys
    #: As in `Found`.
    sorted_keys: SortedKeys | None
    #: Each row of the output is the sum of this many consecutive keys, unless `outputs` is set.
    bag: int = 1
    #: For each key, the row of the output to which it has contributed.
    outputs: Indices | None = None
    #: For a mean, the number of keys in each row of the output.
    counts: Indices | None = None
    #: Has the gradient of the output from `first_row` on, shape (n, dim); None if no backward pass has reached it.
    gradient: Tensor | None = None
    first_row: int = 0
    #: If this is set, `gradient` has a row for each of these keys instead.
    summed_keys: Keys | None = None

    def output_rows(self, first: int) -> Indices:
        """Return `outputs`, counted from `first`."""
        if self.outputs is not None:
            return self.outputs + first
        rows = np.arange(first, first + self.keys.size // self.bag)
        return rows if self.bag == 1 else rows.repeat(self.bag)

    def ignore(self, key: int) -> None:
        """Give a key no gradient."""
        self.outputs = self.output_rows(0)
        self.outputs[self.keys == key] = IGNORED

    def as_summed(self) -> Lookup:
        """Return the lookup that `gradient` belongs to."""
        if (keys := self.summed_keys) is None:
            return self
        return Lookup(self.id, self.group, keys, None, gradient=self.gradient, first_row=self.first_row)


def keep_gradients(lookups: Sequence[Lookup], gradients: Sequence[Tensor | None]) -> None:
    """Give lookups of one group a copy of the gradients of their outputs. The loop may reuse their memory."""
    dtype = torch.float64 if lookups[0].group.dtype == torch.float64 else torch.float32
    new, parts, count = [], [], 0
    for lookup, gradient in zip(lookups, gradients, strict=True):
        if gradient is None:
            continue
        if gradient.requires_grad or gradient.is_sparse:
            gradient = gradient.detach().to_dense()
        if lookup.id[1] and gradient.numel() >= _MIN_SUMMED_VALUES:
            keys, gradient = _sum_by_key([replace(lookup, gradient=gradient, first_row=0)], dtype)
            lookup.summed_keys = keys - lookup.group.offsets[lookup.id[0]]
        if lookup.gradient is not None:
            lookup.gradient[lookup.first_row : lookup.first_row + len(gradient)] += gradient
            continue
        lookup.first_row = count
        count += gradient.shape[0]
        new.append(lookup)
        parts.append(gradient)
    if new:
        # Convert first, because `cat` refuses some types under `autocast`.
        copied = torch.cat([each if each.dtype == dtype else each.to(dtype) for each in parts])
        for lookup in new:
            lookup.gradient = copied


def sum_gradients(lookups: Sequence[Lookup], dtype: torch.dtype) -> list[BundleRows]:
    """Return the gradients of the rows of each group that a backward pass has reached."""
    members: dict[TableGroup, list[Lookup]] = {}
    for lookup in sorted(lookups, key=attrgetter("id")):
        if lookup.gradient is not None:
            members.setdefault(lookup.group, []).append(lookup.as_summed())
    sums = {group: _sum_by_key(own, dtype) for group, own in members.items()}
    return [(group.bundle(keys), values.cpu().numpy()) for group, (keys, values) in sums.items()]


def _sum_by_key(lookups: Sequence[Lookup], dtype: torch.dtype) -> tuple[Keys, Tensor]:
    """Return the ascending keys, as those of their group, that lookups have given a gradient, and these gradients."""
    group = lookups[0].group
    gradients, outputs, count = [], [], 0
    #: Where each tensor of gradients begins in the concatenation of all, by its id.
    firsts: dict[int, int] = {}
    for lookup in lookups:
        gradient = lookup.gradient
        assert gradient is not None
        if id(gradient) not in firsts:
            firsts[id(gradient)] = count
            count += gradient.shape[0]
            if lookup.counts is not None:
                # A mean has its tensor for itself.
                gradient = gradient.to(dtype) / torch.from_numpy(lookup.counts.clip(1)[:, None]).to(group.device)
            gradients.append(gradient)
        outputs.append(lookup.output_rows(firsts[id(lookup.gradient)] + lookup.first_row))
    keys, order, starts = _sorted_keys(lookups, group)
    terms = np.concatenate(outputs)[order]
    if any(each.outputs is not None for each in lookups) and terms.min(initial=0) < 0:
        counts = np.add.reduceat(terms >= 0, starts)
        keys, counts, terms = keys[counts > 0], counts[counts > 0], terms[terms >= 0]
        starts = counts.cumsum() - counts
    whole = gradients[0] if len(gradients) == 1 else torch.cat(gradients)
    return keys, _sum_bags(whole.to(dtype), terms, starts)


def _sum_bags(rows: Tensor, indices: Indices, starts: Indices) -> Tensor:
    """Return the sum of the rows of each bag of indices. On every device, a bag is added up in its order."""
    if rows.is_cpu and 0 < indices.size * rows.shape[1] < _MIN_THREADED_VALUES:
        offsets = torch.from_numpy(np.append(starts, indices.size))
        return torch.segment_reduce(rows.index_select(0, torch.from_numpy(indices)), "sum", offsets=offsets)
    on_device = (torch.from_numpy(each).to(rows.device) for each in (indices, starts))
    return torch.embedding_bag(rows.contiguous(), *on_device)[0]


def _sorted_keys(lookups: Sequence[Lookup], group: TableGroup) -> SortedKeys:
    """Sort the keys of the lookups, unless one pull has sorted exactly these."""
    pulled = lookups[0].sorted_keys
    are_distinct = len({id(each.keys) for each in lookups}) == len(lookups)
    is_one_pull = are_distinct and all(each.sorted_keys is pulled for each in lookups)
    if is_one_pull and pulled is not None and sum(each.keys.size for each in lookups) == pulled.order.size:
        return pulled
    return group.sort([(each.id[0], each.keys) for each in lookups])
