"""A second PyTorch device that computes on the CPU. Like a GPU, it refuses `.numpy()` and tensors of two devices.

Importing this changes PyTorch for the whole process, and must happen before the first backward pass.
"""

from __future__ import annotations

import weakref

import torch
from torch.utils import _pytree as pytree
from torch.utils import backend_registration


class _Backend(backend_registration._DummyBackendModule):
    def get_amp_supported_dtype(self):
        return [torch.bfloat16]


backend_registration._setup_privateuseone_for_python_backend("pretend", _Backend())
DEVICE = torch.device("pretend", 0)
#: The operations that a GPU allows between devices.
_TRANSFERS = {"copy_", "_to_copy"}
#: The operations that take their indices from the CPU too.
_INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}
_storages = weakref.WeakSet()


def memory_allocated():
    """Return the bytes that the device's tensors occupy."""
    return sum(each.nbytes() for each in _storages)


class _Tensor(torch.Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, values):
        layout = values.shape, values.stride(), values.storage_offset()
        tensor = cls._make_wrapper_subclass(cls, *layout, dtype=values.dtype, device=DEVICE)
        tensor.on_cpu = values
        _storages.add(values.untyped_storage())
        return tensor

    def __repr__(self):
        return f"pretend({self.on_cpu})"

    def __setattr__(self, name, value):
        super().__setattr__(name, value)
        if name == "data":
            self.on_cpu = value.on_cpu

    @classmethod
    def __torch_dispatch__(cls, operation, _types, arguments=(), named=None):
        name, named = operation.overloadpacket.__name__, dict(named or {})
        tensors = [each for each in pytree.tree_leaves((arguments, named)) if isinstance(each, torch.Tensor)]
        if name == "_has_compatible_shallow_copy_type":
            return all(isinstance(each, cls) for each in tensors)
        may_mix = name in _TRANSFERS or (name in _INDEXING and isinstance(arguments[0], cls))
        if not may_mix and any(each.is_cpu and each.ndim for each in tensors):
            raise RuntimeError(f"Expected all tensors to be on the same device, but {name} got {DEVICE} and cpu")
        target = named.get("device") or DEVICE
        if "device" in named:
            named["device"] = target if target.type == "meta" else torch.device("cpu")
        arguments, named = pytree.tree_map(_on_cpu, (arguments, named))
        result = operation(*arguments, **named)
        if target.type != DEVICE.type:
            return result
        # An operation that works in place returns its own argument.
        given = {id(_on_cpu(each)): each for each in tensors}
        return pytree.tree_map_only(
            torch.Tensor, lambda each: given[id(each)] if id(each) in given else cls(each), result
        )


def _on_cpu(value):
    return value.on_cpu if isinstance(value, _Tensor) else value


def _copy(source, target, *_):
    _on_cpu(target).copy_(_on_cpu(source))
    return target


_library = torch.library.Library("aten", "IMPL", "PrivateUse1")
_library.impl("empty.memory_format", lambda size, dtype=None, **_: _Tensor(torch.empty(size, dtype=dtype)))
_library.impl("empty_strided", lambda *layout, dtype=None, **_: _Tensor(torch.empty_strided(*layout, dtype=dtype)))
_library.impl("_copy_from", _copy)
