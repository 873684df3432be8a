"""Makes PyTorch give the same bits whenever it repeats a computation on a GPU.

PyTorch's strict mode would end a loop at the first operation that has no deterministic algorithm. Its `warn_only` mode
names that operation and continues, but it also leaves attention non-deterministic. So only attention runs in the strict
mode. Source: PyTorch's note "Reproducibility".
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import torch

#: The operations that choose their deterministic algorithm only in the strict mode.
_STRICT_OPERATIONS = "_scaled_dot_product_flash_attention_backward", "_scaled_dot_product_efficient_attention_backward"


@contextmanager
def deterministic_on(*devices: torch.device) -> Iterator[None]:
    """Use deterministic algorithms in this block, if any device is a GPU. On a CPU, they are the default."""
    if all(device.type == "cpu" for device in devices):
        yield
        return
    # cuBLAS reads this when it is first used.
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    _register_strict_operations()
    mode = torch.are_deterministic_algorithms_enabled()
    warn_only = torch.is_deterministic_algorithms_warn_only_enabled()
    fills = torch.utils.deterministic.fill_uninitialized_memory
    benchmark, cudnn_attention = torch.backends.cudnn.benchmark, torch.backends.cuda.cudnn_sdp_enabled()
    if not mode:
        torch.use_deterministic_algorithms(True, warn_only=True)
        # Filling is slow, and matters only to code that reads memory before writing it.
        torch.utils.deterministic.fill_uninitialized_memory = False
    # Stop cuDNN from choosing its algorithms by timing them.
    torch.backends.cudnn.benchmark = False
    # cuDNN's attention has no deterministic algorithm, so the strict mode avoids it too.
    torch.backends.cuda.enable_cudnn_sdp(False)
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(mode, warn_only=warn_only)
        torch.utils.deterministic.fill_uninitialized_memory = fills
        torch.backends.cudnn.benchmark = benchmark
        torch.backends.cuda.enable_cudnn_sdp(cudnn_attention)


@cache
def _register_strict_operations() -> torch.library.Library:
    """Wrap the operations for as long as the returned library exists."""
    library = torch.library.Library("aten", "IMPL")
    for name in _STRICT_OPERATIONS:
        # Every call passes this key just before the device's kernel, also in a compiled module.
        library.impl(name, partial(_strictly, getattr(torch.ops.aten, name).default), "BackendSelect", with_keyset=True)
    return library


def _strictly(operation: Any, keys: Any, *arguments: Any, **named: Any) -> Any:
    mode = torch.get_deterministic_debug_mode()
    torch.set_deterministic_debug_mode("error" if mode else "default")
    try:
        return operation.redispatch(keys.remove(torch.DispatchKey.BackendSelect), *arguments, **named)
    finally:
        torch.set_deterministic_debug_mode(mode)
