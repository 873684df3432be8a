"""A hash of nested values. It is cheaper than the bytes of a state, and ignores the order of keys."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch


def digest(value: object) -> bytes:
    """Return the SHA-256 of tensors, arrays, numbers and text, in any mappings and sequences.

    Other objects count by their type and their attributes.
    """
    hasher = hashlib.sha256()
    _update(hasher, value, depth=0)
    return hasher.digest()


def _update(hasher: Any, value: object, depth: int) -> None:
    if isinstance(value, torch.Tensor):
        dense = value.detach() if value.layout == torch.strided else value.detach().to_dense()
        hasher.update(f"{value.dtype}{list(value.shape)}".encode())
        hasher.update(dense.cpu().reshape(-1).contiguous().view(torch.uint8).numpy())
    elif isinstance(value, np.ndarray) and value.dtype != object:
        hasher.update(f"{value.dtype}{value.shape}".encode() + value.tobytes())
    elif isinstance(value, str | bytes | int | float | np.generic | None):
        hasher.update(f"{value!r},".encode())
    elif isinstance(value, Mapping):
        _update(hasher, sorted(value.items(), key=lambda item: repr(item[0])), depth)
    elif isinstance(value, set):
        _update(hasher, sorted(value, key=repr), depth)
    elif isinstance(value, list | tuple | deque | np.ndarray):
        hasher.update(f"[{len(value)}".encode())
        for each in value:
            _update(hasher, each, depth)
    else:
        hasher.update(type(value).__name__.encode())
        # Objects may refer to each other.
        if depth < 2:
            _update(hasher, getattr(value, "__dict__", None), depth + 1)
