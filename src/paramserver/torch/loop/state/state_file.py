"""The state of a loop as bytes: its tensors in the safetensors format, and the rest as JSON in that file's header.

Reading creates only tensors, arrays and Python's own containers, so a state cannot run code.
"""

from __future__ import annotations

import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
from typing import Any

import numpy as np
import safetensors.torch
import torch

_MAPPINGS: dict[str, Any] = {"dict": dict, "OrderedDict": OrderedDict, "Counter": Counter}
_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "Size": torch.Size}
_DEFAULTS: dict[str, Any] = {each.__name__: each for each in (int, float, list, dict, set)}


def dumps(state: object) -> bytes:
    """Return the bytes of nested values.

    Raises:
        TypeError: with the name of the first type that cannot be saved.
    """
    tensors: dict[str, torch.Tensor] = {}
    storages: set[int] = set()

    def add(tensor: torch.Tensor) -> str:
        tensor = tensor.detach().cpu().contiguous()
        # The format has no place for tensors that share memory.
        is_shared = (storage := tensor.untyped_storage().data_ptr()) in storages
        storages.add(storage)
        tensors[name := str(len(tensors))] = tensor.clone() if is_shared else tensor
        return name

    def encode(value: Any) -> Any:
        kind = type(value).__name__
        if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc":
            data = torch.from_numpy(np.frombuffer(value.tobytes(), np.uint8).copy())
            return ["array" if isinstance(value, np.ndarray) else "scalar", add(data), value.dtype.str, value.shape]
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if isinstance(value, torch.Tensor) and value.layout == torch.strided:
            # The order in memory is kept, because a fused optimizer relies on it, as with channels_last.
            order = sorted(range(value.dim()), key=value.stride, reverse=True)
            if not value.is_contiguous() and value.permute(order).is_contiguous():
                return ["permuted", encode(value.permute(order)), np.argsort(order).tolist()]
            return ["tensor", add(value), value.device.type == "cpu"]
        if isinstance(value, torch.Tensor) and value.layout in (torch.sparse_coo, torch.sparse_csr):
            sparse = value.detach().to_sparse_coo()
            return ["sparse", encode(sparse._indices()), encode(sparse._values()), value.shape, value.is_sparse]
        if isinstance(value, defaultdict) and value.default_factory in _DEFAULTS.values():
            return ["defaultdict", getattr(value.default_factory, "__name__", ""), encode(dict(value))]
        if isinstance(value, Mapping):
            return [kind if kind in _MAPPINGS else "dict", [[*map(encode, item)] for item in value.items()]]
        if isinstance(value, deque):
            return ["deque", [*map(encode, value)], value.maxlen]
        if kind in _SEQUENCES:
            return [kind, [*map(encode, value)]]
        if isinstance(value, bytes | torch.dtype | torch.device):
            return [kind, value.hex() if isinstance(value, bytes) else str(value).removeprefix("torch.")]
        raise TypeError(kind)

    tree = json.dumps(encode(state))
    return safetensors.torch.save(tensors, {"state": tree})


def loads(data: bytes, device: torch.device | str = "cpu") -> Any:
    """Return what `dumps` has written. Tensors that were not on the CPU are put on `device`."""
    tensors = safetensors.torch.load(data)
    header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])

    def decode(value: Any) -> Any:
        match value:
            case ["tensor", name, is_on_cpu]:
                # PyTorch aligns its own memory, and the last bits of its reductions may depend on that.
                return tensors.pop(name).to("cpu" if is_on_cpu else device, copy=True)
            case ["permuted", tensor, order]:
                return decode(tensor).permute(order)
            case ["sparse", indices, values, shape, is_coo]:
                sparse = torch.sparse_coo_tensor(decode(indices), decode(values), shape, check_invariants=True)
                return sparse if is_coo else sparse.to_sparse_csr()
            case ["array" | "scalar" as kind, name, dtype, shape]:
                array = np.frombuffer(tensors.pop(name).numpy().tobytes(), dtype).reshape(shape).copy()
                return array if kind == "array" else array[()]
            case ["defaultdict", default, items]:
                return defaultdict(_DEFAULTS[default], decode(items))
            case ["deque", items, longest]:
                return deque(map(decode, items), longest)
            case ["bytes", text]:
                return bytes.fromhex(text)
            case ["device", text]:
                return torch.device(text)
            case ["dtype", text] if isinstance(dtype := vars(torch).get(text), torch.dtype):
                return dtype
            case [kind, items] if kind in _MAPPINGS:
                return _MAPPINGS[kind]({decode(key): decode(each) for key, each in items})
            case [kind, items]:
                return _SEQUENCES[kind]([*map(decode, items)])
        return value

    return decode(json.loads(header["__metadata__"]["state"]))
