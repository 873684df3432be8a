"""What θ does not say about a model: above all its frozen layers and integer buffers, which no step sends.

The job has only their digest, and passes it on to every exported file. `Run.save` adds the tensors themselves.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from paramserver.torch.adapter.data_edits import flat
from paramserver.wire.errors import ModelError
from paramserver.wire.job.program_section import FOLLOWS_INIT, MODEL_PREFIX

#: The name of `digest_of` in a job's fingerprint, and in a file's metadata. It covers the tensors that the file lacks.
DIGEST_NAME = f"{MODEL_PREFIX}constants"

_STORABLE_TYPES = {torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64, torch.complex64}
_STORABLE_TYPES |= {torch.float16, torch.bfloat16, torch.float32, torch.float64}


def zero_rows_name(table: str) -> str:
    """Return the entry that tells a meta table whose rows begin at 0 from a whole table, whose scale is 0 too."""
    return f"{FOLLOWS_INIT}.zero_rows.{table[-200:]}"


def constants_of(model: nn.Module, trained: Collection[str]) -> dict[str, Tensor]:
    """Return the parameters and persistent buffers other than the `trained` ones, by the names that θ uses."""
    tensors = dict(model.named_parameters())
    for name, buffer in model.named_buffers():
        path, _, attribute = name.rpartition(".")
        if attribute not in model.get_submodule(path)._non_persistent_buffers_set:
            tensors[name] = buffer
    return {name: tensor for name, tensor in tensors.items() if name not in trained}


def is_storable(tensor: Tensor) -> bool:
    """Return whether a file can hold a tensor as one array."""
    return tensor.layout is torch.strided and tensor.dtype in _STORABLE_TYPES and not _inner_tensors(tensor)


def digest_of(tensors: Mapping[str, Tensor]) -> int:
    """Return a hash of the names, shapes and values, which does not depend on the devices."""
    digest = hashlib.sha256()

    def add(tensor: Tensor) -> None:
        digest.update(f"{tuple(tensor.shape)}{tensor.dtype}".encode())
        if parts := _inner_tensors(tensor):
            for part in parts:
                add(part)
        else:
            digest.update(flat(tensor.detach().cpu()).view(torch.uint8).numpy())

    for name in sorted(tensors):
        digest.update(name.encode())
        add(tensors[name])
    return int.from_bytes(digest.digest()[:7])


def _inner_tensors(tensor: Tensor) -> list[Tensor]:
    """Return the plain tensors that a sparse or quantized one consists of; none for a plain one."""
    if hasattr(tensor, "__tensor_flatten__"):
        return [getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]]
    if tensor.is_quantized:
        return [tensor.dequantize()]
    if tensor.layout is torch.strided:
        return []
    sparse = tensor.detach().cpu().to_sparse_coo().coalesce()
    return [sparse.indices(), sparse.values()]


def copy_from_init(model: nn.Module, tables: Collection[str], init: Mapping[str, Any]) -> None:
    """Give the frozen parameters and the buffers of a model the values that `init` has for them."""
    for name, tensor in constants_of(model, tables).items():
        if name in init and not tensor.requires_grad:
            values = init[name] if isinstance(init[name], Tensor) else np.asarray(init[name])
            if tuple(values.shape) != tensor.shape:
                raise ModelError(
                    f"init has the shape {tuple(values.shape)} for {name}, but the model has {tuple(tensor.shape)}"
                )
            # That module loads the code of `ps.train`, which most loops never need.
            from paramserver.torch.model.state import assign

            assign(tensor, values)
