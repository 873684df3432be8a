"""Turns the gradients of a step's lookups into those of their rows, with one sum for each group of tables.

The terms of that sum and their order depend only on the lookups, and never on how their rows were pulled. So a
restarted rank, which expects nothing, computes the same bits.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from paramserver.torch.adapter.routes import LookupId
from paramserver.torch.adapter.table_groups import Indices, SortedKeys, TableGroup
from paramserver.wire.tensors.embeddings import Keys
from paramserver.wire.tensors.layout import Array

#: In `Lookup.outputs`, marks a key that gets no gradient. It stays negative when offsets are added.
IGNORED = -(2**62)

#: From this many values on, a table's later lookups in a step keep only a sum for each key. A loop that accumulates
#: gradients over many pieces would otherwise hold the outputs' gradients of all of them.
_MIN_SUMMED_VALUES = 1 << 14


@dataclass(slots=True)
class Lookup:
    """What a lookup leaves for the push."""

    id: LookupId
    group: TableGroup
    keys: Keys
    #: As in `Found`.
    sorted_keys: SortedKeys | None
    #: For each key, the row of the output to which it has contributed.
    outputs: Indices
    #: For a mean, the number of keys in each row of the output.
    counts: Indices | None = None
    #: The gradient of the output, shape (n, dim); None if no backward pass has reached it.
    gradient: Tensor | None = None
    #: If this is set, `gradient` has a row for each of these keys instead.
    summed_keys: Keys | None = None

    def add_gradient(self, gradient: Tensor) -> None:
        """Keep a copy of a gradient of the output. The loop may reuse its memory."""
        dtype = torch.float64 if gradient.dtype == torch.float64 else torch.float32
        if gradient.requires_grad or gradient.is_sparse:
            gradient = gradient.detach().to_dense()
        if self.id[1] and gradient.numel() >= _MIN_SUMMED_VALUES:
            keys, gradient = _sum_by_key([replace(self, gradient=gradient.to(dtype))], dtype)
            self.summed_keys = keys - self.group.offsets[self.id[0]]
        else:
            gradient = gradient.to(dtype, copy=True)
        self.gradient = gradient if self.gradient is None else self.gradient.add_(gradient)

    def as_summed(self) -> Lookup:
        """Return the lookup that `gradient` belongs to."""
        if (keys := self.summed_keys) is None:
            return self
        return Lookup(self.id, self.group, keys, None, np.arange(keys.size), None, self.gradient)


def sum_gradients(lookups: Sequence[Lookup], dtype: torch.dtype) -> dict[str, tuple[Keys, Array]]:
    """Return ascending keys and their gradients, for each table that a backward pass has reached."""
    members: dict[TableGroup, list[Lookup]] = {}
    for lookup in sorted(lookups, key=lambda each: each.id):
        if lookup.gradient is not None:
            members.setdefault(lookup.group, []).append(lookup.as_summed())
    gradients = {}
    for group, own in members.items():
        keys, on_device = _sum_by_key(own, dtype)
        sums = on_device.cpu().numpy()
        for name, (table_keys, part) in group.split(keys, (each.id[0] for each in own)).items():
            gradients[name] = table_keys, sums[part]
    return gradients


def _sum_by_key(lookups: Sequence[Lookup], dtype: torch.dtype) -> tuple[Keys, Tensor]:
    """Return the ascending keys, as those of their group, that lookups have given a gradient, and these gradients."""
    group = lookups[0].group
    gradients, outputs, count = [], [], 0
    for lookup in lookups:
        assert lookup.gradient is not None
        gradient = lookup.gradient
        if lookup.counts is not None:
            gradient = gradient.to(dtype) / torch.from_numpy(lookup.counts.clip(1)[:, None]).to(group.device)
        gradients.append(gradient)
        outputs.append(lookup.outputs + count)
        count += gradient.shape[0]
    keys, order, starts = _sorted_keys(lookups, group)
    terms = np.concatenate(outputs)[order]
    if terms.size and terms.min() < 0:
        counts = np.add.reduceat(terms >= 0, starts)
        keys, counts, terms = keys[counts > 0], counts[counts > 0], terms[terms >= 0]
        starts = counts.cumsum() - counts
    whole = gradients[0] if len(gradients) == 1 else torch.cat(gradients)
    # Each key is a bag of the gradients of its outputs. On every device, a bag is added up in its order.
    indices, offsets = (torch.from_numpy(each).to(group.device) for each in (terms, starts))
    sums = functional.embedding_bag(indices, whole.to(dtype), offsets, mode="sum")
    return keys, sums


def _sorted_keys(lookups: Sequence[Lookup], group: TableGroup) -> SortedKeys:
    """Sort the keys of the lookups, unless one pull has sorted exactly these."""
    pulled = lookups[0].sorted_keys
    are_distinct = len({id(each.keys) for each in lookups}) == len(lookups)
    is_one_pull = are_distinct and all(each.sorted_keys is pulled for each in lookups)
    if is_one_pull and pulled is not None and sum(each.keys.size for each in lookups) == pulled.order.size:
        return pulled
    return group.sort([(each.id[0], each.keys) for each in lookups])
