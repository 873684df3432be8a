"""Asynchronous tensor copies between GPU and host memory.

PyTorch caches pinned memory, and uses it again only once its copy has ended.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from functools import cache
from typing import Any

import torch


@cache
def _copy_stream(device: torch.device) -> Any:
    """Return a stream on which copies do not delay the backward pass."""
    return torch.cuda.Stream(device)


class ToHost:
    """Brings numbered tensors to the CPU, in order. One that is already there is not copied."""

    def __init__(self) -> None:
        self._copies = deque[tuple[int, torch.Tensor, Any]]()

    def start(self, number: int, tensor: torch.Tensor) -> None:
        """Begin to copy a tensor."""
        if not tensor.is_cuda:
            self._copies.append((number, tensor.cpu(), None))
            return
        pinned = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)
        stream = _copy_stream(tensor.device)
        stream.wait_stream(torch.cuda.current_stream(tensor.device))
        with torch.cuda.stream(stream):
            pinned.copy_(tensor, non_blocking=True)
        tensor.record_stream(stream)
        self._copies.append((number, pinned, stream.record_event()))

    def arrived(self, waits: bool) -> Iterator[tuple[int, torch.Tensor]]:
        """Yield the tensors whose copies have ended; with `waits`, all of them."""
        while self._copies:
            if (event := self._copies[0][2]) is not None and not event.query():
                if not waits:
                    return
                event.synchronize()
            yield self._copies.popleft()[:2]


def empty_for(target: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Return memory on the CPU for `to_device`, with the shape of a tensor."""
    return torch.empty(target.shape, dtype=dtype, device="cpu", pin_memory=target.is_cuda)


def to_device(values: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Return values with the device and the type of a tensor."""
    if not target.is_cpu:
        values = values.to(target.device, non_blocking=True) if target.is_cuda else values.to(target)
    return values if values.dtype == target.dtype else values.to(target.dtype)
