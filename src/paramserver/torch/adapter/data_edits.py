"""Notices edits through `Tensor.data`, which PyTorch does not count in a tensor's version.

Comparing all values in every step would cost a tenth of it. So while a run is open, `Tensor.data` takes a checksum of a
watched tensor before it gives access to it. A loop that never uses `.data` pays nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

_DATA = Tensor.data
_INTEGER_TYPES = {1: torch.uint8, 2: torch.int16}

#: The watchers of all threads. The tuple is replaced under the lock, so reading it needs none.
_watchers: tuple[DataEdits, ...] = ()
_lock = threading.Lock()


class DataEdits:
    """Knows which of some tensors have other values than before the loop first used their `.data`."""

    def __init__(self) -> None:
        #: Both by the id of the tensor.
        self._tensors: dict[int, Tensor] = {}
        self._checksums: dict[int, object] = {}

    @contextmanager
    def active(self) -> Iterator[None]:
        """See the uses of `.data` in this block."""
        global _watchers
        with _lock:
            _watchers = (*_watchers, self)
            Tensor.data = property(_get_data, _set_data)
        try:
            yield
        finally:
            with _lock:
                _watchers = tuple(each for each in _watchers if each is not self)
                if not _watchers:
                    del Tensor.data

    def watch(self, tensor: Tensor) -> None:
        """Accept the values that a tensor has now, and notice their edits."""
        self._tensors[id(tensor)] = tensor
        self._checksums.pop(id(tensor), None)

    def clear(self) -> None:
        """Watch no tensor."""
        self._tensors = {}
        self._checksums = {}

    def suspect(self, tensor: Tensor) -> None:
        """Remember the values of a watched tensor, because they may be about to change."""
        if id(tensor) in self._tensors and id(tensor) not in self._checksums:
            self._checksums[id(tensor)] = _checksum(tensor)

    def has_changed(self, tensor: Tensor) -> bool:
        """Return whether a tensor has changed since it was suspected."""
        return id(tensor) in self._checksums and self._checksums[id(tensor)] != _checksum(tensor)


def _get_data(tensor: Tensor) -> Tensor:
    for watcher in _watchers:
        watcher.suspect(tensor)
    return _DATA.__get__(tensor)


def _set_data(tensor: Tensor, values: Tensor) -> None:
    for watcher in _watchers:
        watcher.suspect(tensor)
    _DATA.__set__(tensor, values)


def flat(tensor: Tensor) -> Tensor:
    """Return the values as a vector that can be viewed as another type. `flatten` keeps the stride of a single one."""
    return tensor.resolve_conj().contiguous().as_strided((tensor.numel(),), (1,))


def _checksum(tensor: Tensor) -> object:
    """Return a summary of a tensor's bits that is the same on every device."""
    values = tensor.detach() if tensor.layout is torch.strided else tensor.detach().to_sparse().coalesce().values()
    bits = flat(values).view(_INTEGER_TYPES.get(values.itemsize, torch.int32))
    # On a CPU, PyTorch would convert all values to int64 first.
    total = bits.numpy().sum(dtype=np.int64) if bits.is_cpu else bits.sum()
    return tensor.dtype, tensor.shape, int(total)
