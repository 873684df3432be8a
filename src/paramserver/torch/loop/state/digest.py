"""A hash of nested values. It is cheaper than the bytes of a state, and ignores the order of keys."""

from __future__ import annotations

import hashlib
import zlib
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


def checksum(tensor: torch.Tensor) -> int:
    """Return a number that changes with the shape or the bits of a tensor. It is faster than `digest`."""
    return zlib.crc32(_bytes(tensor), zlib.crc32(f"{tensor.dtype}{[*tensor.shape]}".encode()))


def _bytes(tensor: torch.Tensor) -> Any:
    if tensor.layout != torch.strided:
        sparse = tensor.detach().to_sparse_coo().coalesce()
        return np.concatenate([_bytes(sparse.indices()), _bytes(sparse.values())])
    flat = tensor.detach().cpu().resolve_conj().reshape(-1).contiguous()
    # A tensor with one element or none counts as contiguous with any stride.
    return flat.as_strided(flat.shape, [1]).view(torch.uint8).numpy()


def _update(hasher: Any, value: object, depth: int) -> None:
    if isinstance(value, torch.Tensor):
        hasher.update(f"{value.dtype}{list(value.shape)}".encode())
        hasher.update(_bytes(value))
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
