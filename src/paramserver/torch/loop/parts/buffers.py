"""The buffers that a part changes. Each part starts from the same values, whichever process computes it."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from paramserver.torch.loop.state.digest import checksum
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

_STATISTICS = "running_mean", "running_var", "num_batches_tracked"

#: Spectral normalisation computes these from the weights alone.
_SPECTRAL_NORM_SUFFIXES = "._u", "._v", ".weight_u", ".weight_v"

_REMEDY = "update it after the inner loop, from values that you have collected with run.add"


def is_statistic(layer: nn.Module, key: str) -> bool:
    """Return whether a buffer is a running statistic of a normalisation layer, which is averaged over the parts."""
    return key in _STATISTICS and any("Norm" in each.__name__ for each in type(layer).__mro__)


class Buffers:
    """Undoes the changes of each part. Buffers other than statistics may change only if all parts agree."""

    def __init__(self, locations: dict[str, tuple[nn.Module, str]]) -> None:
        self._locations = locations
        buffers = {name: getattr(layer, key) for name, (layer, key) in locations.items()}
        #: Each buffer, with a copy of its values from before the inner loop.
        self._before = {name: (buffer, buffer.detach().clone()) for name, buffer in buffers.items()}
        self.statistics = {
            name: self._before[name][0] for name, location in locations.items() if is_statistic(*location)
        }
        #: The values that the last part has left in the buffers that it has changed.
        self.after: dict[str, torch.Tensor] = {}

    def undo(self) -> dict[str, int]:
        """End a part. Return the checksums of the other buffers that it has changed."""
        self.after = {}
        for name, (layer, key) in self._locations.items():
            original, values = self._before[name]
            current = getattr(layer, key)
            if key in layer._non_persistent_buffers_set and (current is None or current.shape != values.shape):
                # Skip caches that grow with the input, as in rotary embeddings.
                continue
            if current is None or not _are_equal(current, values):
                self.after[name] = None if current is None else current.detach().clone()
                original.data = values.clone()
            layer._buffers[key] = original
        return {n: checksum(each) for n, each in self.after.items() if n not in self.statistics and each is not None}

    def apply(self, checksums: Sequence[dict[str, Any]]) -> None:
        """Keep the changes on which all parts agree.

        Raises:
            RequestError: if they disagree.
        """
        for name in sorted({name for each in checksums for name in each if not name.endswith(_SPECTRAL_NORM_SUFFIXES)}):
            if len({each.get(name) for each in checksums}) > 1:
                raise RequestError(
                    f"the parts of a batch change the buffer {name} in different ways, and only the statistics of "
                    f"normalisation layers can be averaged: {_REMEDY}. Or train with one part, with --shards 1"
                )
            warn_once(
                log,
                f"every part changes the buffer {name} in the same way, so the change counts once in each step. That "
                f"is right for a count of steps. If it counts rows, {_REMEDY}",
            )
        for name, values in self.after.items():
            if values is None:
                setattr(*self._locations[name], None)
            elif name not in self.statistics:
                self._before[name][0].data = values


def _are_equal(one: torch.Tensor, other: torch.Tensor) -> bool:
    if one.layout == torch.strided and torch.equal(one, other):
        return True
    # Fall back to checksums, because NaN does not compare equal to itself.
    return checksum(one) == checksum(other)
