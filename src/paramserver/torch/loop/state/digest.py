"""A hash of nested values. It is cheaper than the bytes of a state, and ignores the order of keys."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

#: GMAC (NIST SP 800-38D) with a fixed key detects accidental changes, and is many times faster than SHA-256 or a CRC.
_GMAC = AESGCM(bytes(range(16)))
_NONCE = bytes(12)
_MAX_BLOCK_BYTES = 1 << 30


def digest(value: object, floats: list[Any] | None = None) -> bytes:
    """Return a hash of tensors, arrays, numbers and text, in any mappings and sequences.

    Other objects count by their type and their attributes. With `floats`, floating-point tensors, arrays and numbers
    are appended to that list, and count only by their shape.
    """
    hasher = hashlib.sha256()
    _update(hasher, value, 0, floats)
    return hasher.digest()


def checksum(tensor: torch.Tensor) -> int:
    """Return a number that changes with the shape or the bits of a tensor."""
    return int.from_bytes(digest(tensor)[:7])


def fast_hash(tensor: torch.Tensor) -> bytes:
    """Return a hash of a tensor's bits alone."""
    data = bytes_of(tensor).data
    return b"".join(
        _GMAC.encrypt(_NONCE, b"", data[at : at + _MAX_BLOCK_BYTES]) for at in range(0, len(data), _MAX_BLOCK_BYTES)
    )


def bytes_of(tensor: torch.Tensor) -> Any:
    """Return the values of a tensor as a flat array of uint8; a view if it is contiguous and on the CPU."""
    if tensor.layout != torch.strided:
        sparse = tensor.detach().to_sparse_coo().coalesce()
        return np.concatenate([bytes_of(sparse.indices()), bytes_of(sparse.values())])
    flat = tensor.detach().cpu().resolve_conj().reshape(-1).contiguous()
    # Force a stride of 1, because a tensor with at most one element counts as contiguous with any stride.
    return flat.as_strided(flat.shape, [1]).view(torch.uint8).numpy()


def _is_float(value: object) -> bool:
    if isinstance(value, torch.Tensor):
        return bool(value.is_floating_point() and value.layout == torch.strided)
    return isinstance(value, float | np.floating) or (isinstance(value, np.ndarray) and value.dtype.kind == "f")


def _update(hasher: Any, value: object, depth: int, floats: list[Any] | None) -> None:
    if floats is not None and _is_float(value):
        floats.append(value)
        hasher.update(f"{getattr(value, 'dtype', float)}{[*getattr(value, 'shape', ())]}".encode())
    elif isinstance(value, torch.Tensor):
        hasher.update(f"{value.dtype}{list(value.shape)}".encode())
        hasher.update(fast_hash(value))
    elif isinstance(value, np.ndarray) and value.dtype != object:
        hasher.update(f"{value.dtype}{value.shape}".encode() + value.tobytes())
    elif isinstance(value, str | bytes | int | float | np.generic | None):
        hasher.update(f"{value!r},".encode())
    elif isinstance(value, Mapping):
        _update(hasher, sorted(value.items(), key=lambda item: repr(item[0])), depth, floats)
    elif isinstance(value, set):
        _update(hasher, sorted(value, key=repr), depth, floats)
    elif isinstance(value, list | tuple | deque | np.ndarray):
        hasher.update(f"[{len(value)}".encode())
        for element in value:
            _update(hasher, element, depth, floats)
    else:
        hasher.update(type(value).__name__.encode())
        # Limit the depth, because objects may form reference cycles.
        if depth < 2:
            _update(hasher, getattr(value, "__dict__", None), depth + 1, floats)
