"""The state of a loop as bytes: its tensors in the safetensors format, and the rest as JSON in that file's header.

Reading creates only tensors, arrays and Python's own containers, so a state cannot run code. The
safetensors library needs all bytes at once, beside the tensors. For a state of gigabytes, they are streamed here.
"""

from __future__ import annotations

import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch

from paramserver.torch.loop.state.digest import bytes_of

_MAPPINGS: dict[str, Any] = {"dict": dict, "OrderedDict": OrderedDict, "Counter": Counter}
_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "Size": torch.Size}
_DEFAULT_FACTORIES: dict[str, Any] = {each.__name__: each for each in (int, float, list, dict, set)}

#: The format's names for the types of PyTorch.
_TYPES = {"bool": "BOOL", "bfloat16": "BF16", "complex64": "C64", "float8_e4m3fn": "F8_E4M3", "float8_e5m2": "F8_E5M2"}
_TYPES |= {f"{kind}{bits}": f"{kind[0].upper()}{bits}" for kind in ("float", "int", "uint") for bits in (8, 16, 32, 64)}
_DTYPE_NAMES = {getattr(torch, name): short for name, short in _TYPES.items() if hasattr(torch, name)}

_CHUNK_BYTES = 1 << 20

#: The limit of the safetensors format.
_MAX_HEADER_BYTES = 10**8


def dumps(state: object) -> bytes:
    """Serialize a state into a single bytes object; see `write`."""
    return b"".join(write(state)[1])


def loads(data: bytes, device: torch.device | str = "cpu") -> Any:
    """Deserialize the output of `dumps`; see `read`."""
    return read([data], device)


def write(state: object, constants: Iterable[object] = ()) -> tuple[int, Iterator[bytes]]:
    """Copy nested values, and return their size and their bytes in chunks. Reading the chunks frees the copy.

    Args:
        constants: tensors that never change, and so need no copy.

    Raises:
        TypeError: with the name of the first type that cannot be saved.
    """
    header: dict[str, Any] = {}
    arrays = deque[Any]()
    end = 0
    constant_ids = {*map(id, constants)}

    def add(tensor: torch.Tensor) -> str:
        nonlocal end
        if tensor.dtype not in _DTYPE_NAMES:
            raise TypeError(f"tensor of {tensor.dtype}")
        data = bytes_of(tensor)
        arrays.append(data.copy() if tensor.is_cpu and id(tensor) not in constant_ids else data)
        offsets = [end, end + data.size]
        end += data.size
        name = str(len(header))
        header[name] = {"dtype": _DTYPE_NAMES[tensor.dtype], "shape": tensor.shape, "data_offsets": offsets}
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
        if isinstance(value, torch.Tensor) and value.layout == torch.sparse_coo:
            return ["coo", [encode(value._indices()), encode(value._values())], value.shape]
        if isinstance(value, torch.Tensor) and value.layout == torch.sparse_csr:
            return ["csr", [*map(encode, (value.crow_indices(), value.col_indices(), value.values()))], value.shape]
        if isinstance(value, defaultdict) and value.default_factory in _DEFAULT_FACTORIES.values():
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

    header["__metadata__"] = {"state": json.dumps(encode(state))}
    text = json.dumps(header).encode()
    if len(text) > _MAX_HEADER_BYTES:
        raise TypeError(f"list or text of more than {_MAX_HEADER_BYTES // 10**6} MB")
    arrays.appendleft(len(text).to_bytes(8, "little") + text)
    return len(arrays[0]) + end, _chunks(arrays)


def _chunks(arrays: deque[Any]) -> Iterator[bytes]:
    parts: list[memoryview] = []
    free_bytes = _CHUNK_BYTES
    while arrays:
        rest = memoryview(arrays.popleft())
        while rest:
            parts.append(rest[:free_bytes])
            rest = rest[free_bytes:]
            free_bytes = free_bytes - len(parts[-1])
            if not free_bytes:
                yield b"".join(parts)
                parts = []
                free_bytes = _CHUNK_BYTES
    yield b"".join(parts)


def _read_tensors(chunks: Iterator[bytes]) -> tuple[dict[str, torch.Tensor], str]:
    """Return the tensors of a file, and the rest of its state as JSON."""
    rest = memoryview(b"")

    def read_bytes(nbytes: int) -> torch.Tensor:
        nonlocal rest
        # PyTorch aligns its own memory, and the last bits of its reductions may depend on that. Unlike `torch.empty`,
        # a storage is never filled in advance, so only the bytes that arrive take memory.
        whole = torch.empty(0, dtype=torch.uint8, device="cpu").set_(torch.UntypedStorage(nbytes, device="cpu"))
        unfilled = whole.numpy().data
        while unfilled:
            rest = rest or memoryview(next(chunks, b""))
            if not rest:
                raise ValueError("it ends too early")
            count = min(len(unfilled), len(rest))
            unfilled[:count] = rest[:count]
            unfilled = unfilled[count:]
            rest = rest[count:]
        return whole

    if (length := int.from_bytes(read_bytes(8).numpy(), "little")) > _MAX_HEADER_BYTES:
        raise ValueError(f"its header has {length:,} bytes; {_MAX_HEADER_BYTES:,} are allowed")
    header = json.loads(read_bytes(length).numpy().tobytes())
    end = 0
    tree = header.pop("__metadata__")["state"]
    types = {name: each for each, name in _DTYPE_NAMES.items()}
    tensors = {}
    for name, entry in sorted(header.items(), key=lambda each: each[1]["data_offsets"]):
        dtype = types[entry["dtype"]]
        shape = torch.Size(entry["shape"])
        nbytes = shape.numel() * dtype.itemsize
        if entry["data_offsets"] != [end, end + nbytes]:
            raise ValueError(f"tensor {name!r:.40} overlaps another one, or does not fit its shape")
        end += nbytes
        tensors[name] = read_bytes(nbytes).view(dtype).view(shape).detach()
    if rest or any(chunks):
        raise ValueError("it has more bytes than its tensors")
    return tensors, tree


def read(chunks: Iterable[bytes], device: torch.device | str = "cpu") -> Any:
    """Return what `write` has written. Tensors that were not on the CPU are put on `device`."""
    tensors, tree = _read_tensors(filter(None, chunks))

    def decode(value: Any) -> Any:
        match value:
            case ["tensor", name, is_on_cpu]:
                return tensors.pop(name).to("cpu" if is_on_cpu else device)
            case ["permuted", tensor, order]:
                return decode(tensor).permute(order)
            case ["coo" | "csr" as kind, parts, shape] if all(part[0] in ("tensor", "permuted") for part in parts):
                make = torch.sparse_coo_tensor if kind == "coo" else torch.sparse_csr_tensor
                return make(*map(decode, parts), shape, check_invariants=True)
            case ["array" | "scalar" as kind, name, dtype, shape] if np.dtype(dtype).kind in "biufc":
                array = np.frombuffer(tensors.pop(name).numpy().tobytes(), dtype).reshape(shape).copy()
                return array if kind == "array" else array[()]
            case ["defaultdict", default, ["dict", _] as items]:
                return defaultdict(_DEFAULT_FACTORIES[default], decode(items))
            case ["deque", items, longest]:
                return deque(map(decode, items), longest)
            case ["bytes", text]:
                return bytes.fromhex(text)
            case ["device", text]:
                return torch.device(text)
            case ["dtype", text] if isinstance(vars(torch).get(text), torch.dtype):
                return vars(torch)[text]
            case [kind, items] if kind in _MAPPINGS:
                return _MAPPINGS[kind]({decode(key): decode(each) for key, each in items})
            case [kind, items]:
                return _SEQUENCES[kind]([*map(decode, items)])
            case list():
                raise ValueError(f"it has the unknown entry {value!r:.40}")
        return value

    return decode(json.loads(tree))
