"""Models and data that exist only in the user's program. A job contains their names, never the objects themselves.

In the program itself, `Access.objects` maps the names to the objects. For worker processes on the same machine, `write`
puts an object into a file. Reading it can run any code, so restricted workers refuse it. The name of the file has the
hash of its content, so nobody can change its code without changing the job. Large arrays are memory-mapped, and are
not checked again.
"""

from __future__ import annotations

import hashlib
import io
import mmap
import os
import pickle
import sys
from importlib import import_module
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any
from weakref import WeakSet

import cloudpickle
import numpy as np
from numpy.typing import NDArray

from paramserver.models.loading.import_path import ATTRIBUTE, ImportPath, call_with, is_installed, path_of
from paramserver.system.memory import drop_pages
from paramserver.wire.errors import ModelError

#: The extension of files that `write` creates.
SUFFIX = ".pickle"

#: The prefix of all names of objects.
PREFIX = "session:"

#: Larger arrays are stored apart, so that several processes share their memory.
_LARGE_BYTES = 1 << 16
#: The first bytes of a file with separately stored arrays. The length of the pickle follows.
_WITH_ARRAYS = b"\x93ARRAYS\0"
_HEADER_BYTES = len(_WITH_ARRAYS) + 8
_ALIGNMENT = 64
#: `on_disk` compares this many bytes at a time.
_BLOCK_BYTES = 1 << 20


class _Mapping(mmap.mmap):
    """A file in memory. Changes in memory do not reach the file."""

    #: The same file, read-only.
    unchanged: mmap.mmap


#: The files that back the arrays of objects in this process.
_mappings = WeakSet[_Mapping]()


def write(folder: Path, title: str, value: Any, with_user_modules: bool = False) -> Path:
    """Write an object to a new file `TITLE-HASH.pickle`, and return its path.

    Raises:
        ModelError: if the object cannot be written.
    """
    code, arrays = pickled(value, with_user_modules)
    path = folder / f"{title}-{_digest(code)}{SUFFIX}"
    with path.open("wb") as file:
        if arrays:
            file.write(_WITH_ARRAYS + len(code).to_bytes(8, "little"))
        file.write(code)
        for array in arrays:
            file.seek(_aligned(file.tell()))
            file.write(array)
    return path


def write_with_modules(folder: Path, title: str, value: Any) -> Path:
    """Write an object as `write` does, if possible with the user's modules: they may be edited before it is read."""
    try:
        return write(folder, title, value, with_user_modules=True)
    except ModelError:
        # A module may hold an object that cannot be written, such as a lock. Other processes then import it.
        return write(folder, title, value)


def pickled(value: Any, with_user_modules: bool = False) -> tuple[bytes, list[memoryview]]:
    """Return an object as bytes and its large arrays, for processes on this machine with the same Python.

    The bytes begin with the folders of modules, and the sizes and digests of the arrays, which readers memory-map.
    Classes and functions of the running script or notebook are written with their code. Others are written by name.

    Args:
        value: the object.
        with_user_modules: write the code of all modules that are not installed, so that the file can be moved.

    Raises:
        ModelError: if the object cannot be written.
    """
    user_modules = _user_modules() if with_user_modules else []
    for module in user_modules:
        cloudpickle.register_pickle_by_value(module)
    arrays: list[memoryview] = []
    # Other processes need the same folders to find the modules.
    paths: dict[ImportPath, None] = {}
    try:
        code = _dumps(value, arrays, paths)
    except Exception as error:
        raise ModelError(
            f"{type(value).__name__} cannot be sent to worker processes: {type(error).__name__}: {error}. Open files, "
            "connections and locks in a method instead of storing them, or train in this process with workers=0"
        ) from error
    finally:
        for module in user_modules:
            cloudpickle.unregister_pickle_by_value(module)
    searched = ImportPath(after=tuple(folder for path in paths for folder in path.after)).folders()
    searched += [folder for path in paths for folder in path.before]
    folders = [*dict.fromkeys(str(Path(folder).resolve()) for folder in searched)]
    described = [(array.nbytes, _digest(array)) for array in arrays]
    return cloudpickle.dumps((folders, described) if arrays else folders) + code, arrays


def _dumps(value: Any, arrays: list[memoryview], paths: dict[ImportPath, None]) -> bytes:
    """Pickle an object, but append its large arrays and tensors to `arrays` instead of including them.

    The import paths of its code are added to `paths`.
    """
    torch = sys.modules.get("torch")

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, each: Any) -> Any:
            if torch is not None and type(each) is torch.Tensor and _is_plain(each):
                return torch.from_numpy, (each.numpy(),)
            if each is os.environ:
                # After `from os import environ`, all variables would be written, with the user's keys among them.
                return getattr, (os, "environ")
            if isinstance(each, ModuleType) and type(each) is not ModuleType and sys.modules.get(each.__name__) is each:
                # Such as `torch.classes`, which is pickled if a method uses torch and an attribute named `classes`.
                return import_module, (each.__name__,)
            if isinstance(each, type | FunctionType):
                namespace = getattr(sys.modules.get(each.__module__), "__dict__", {})
                if path := path_of(each.__globals__ if isinstance(each, FunctionType) else namespace):
                    paths[path] = None
            return super().reducer_override(each)

    def keep(buffer: pickle.PickleBuffer) -> bool:
        """Append a large buffer to `arrays`; return True for a small one, which stays in the pickle."""
        if (raw := buffer.raw()).nbytes < _LARGE_BYTES:
            return True
        arrays.append(raw)
        return False

    file = io.BytesIO()
    Pickler(file, protocol=5, buffer_callback=keep).dump(value)
    return file.getvalue()


def _is_plain(tensor: Any) -> bool:
    """Return whether a tensor is large and is laid out in memory like a numpy array."""
    if tensor.device.type != "cpu" or tensor.requires_grad or tensor.is_sparse or tensor.nbytes < _LARGE_BYTES:
        return False
    is_whole = tensor.is_contiguous() and tensor.untyped_storage().nbytes() == tensor.nbytes
    return is_whole and not str(tensor.dtype).endswith(("bfloat16", "float8_e4m3fn", "float8_e5m2"))


def _user_modules() -> list[ModuleType]:
    """Return the loaded modules of the user, which other processes may not find."""
    registered = cloudpickle.list_registry_pickle_by_value()
    return [
        module
        for name, module in [*sys.modules.items()]
        if isinstance(module, ModuleType)
        and name not in ("__main__", *registered)
        and getattr(module, "__name__", None) == name
        and (file := getattr(module, "__file__", None))
        and not is_installed(Path(file))
    ]


def read(source: Path) -> Any:
    """Return the object in a file, with the modules of the program that wrote it.

    Raises:
        ValueError: if the content does not match the hash in the name.
    """
    # Read only once, because the file could be changed between the check and the use.
    with source.open("rb") as opened:
        start = opened.read(_HEADER_BYTES)
        has_arrays = start.startswith(_WITH_ARRAYS)
        code = opened.read(int.from_bytes(start[-8:], "little")) if has_arrays else start + opened.read()
        offset = opened.tell()
        mapped = _mapped(opened.fileno()) if has_arrays else b""
    if not source.stem.endswith(f"-{_digest(code)}"):
        raise ValueError("somebody has changed the file: its content does not match the hash in its name")
    file = io.BytesIO(code)
    folders = cloudpickle.load(file)
    arrays = []
    if has_arrays:
        folders, described = folders
        for size, _ in described:
            offset = _aligned(offset)
            arrays.append(memoryview(mapped)[offset : offset + size])
            offset += size
    # With the same order of folders, each name finds the same module as in that program.
    path = ImportPath(before=tuple(folders))

    class Unpickler(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            loaded = super().find_class(module, name)
            # cloudpickle creates each function from its code and its globals. The function may import modules later.
            if name == "_make_function" and module.startswith("cloudpickle"):
                return lambda code, namespace, *rest: loaded(code, _with_path(namespace, path), *rest)
            return loaded

    return call_with(path, Unpickler(file, buffers=arrays).load)


def _mapped(descriptor: int) -> _Mapping:
    mapping = _Mapping(descriptor, 0, access=mmap.ACCESS_COPY)
    mapping.unchanged = mmap.mmap(descriptor, len(mapping), access=mmap.ACCESS_READ)
    _mappings.add(mapping)
    return mapping


def on_disk(array: NDArray[Any]) -> NDArray[Any] | None:
    """Return a read-only copy of an array from `read` that takes no memory, because it is a view of the file.

    The result is None if the array is not in such a file, or has changed since it was read.
    """
    for mapping in _mappings if array.flags.c_contiguous else ():
        start = array.ctypes.data - np.frombuffer(mapping, np.uint8).ctypes.data
        if 0 <= start <= len(mapping) - array.nbytes:
            now, written = (np.frombuffer(each, np.uint8, array.nbytes, start) for each in (mapping, mapping.unchanged))
            blocks = (slice(first, first + _BLOCK_BYTES) for first in range(0, array.nbytes, _BLOCK_BYTES))
            is_same = all(np.array_equal(now[block], written[block]) for block in blocks)
            drop_pages(mapping.unchanged)
            return written.view(array.dtype).reshape(array.shape) if is_same else None
    return None


def _with_path(namespace: dict[str, Any], path: ImportPath) -> dict[str, Any]:
    namespace[ATTRIBUTE] = path
    return namespace


def _aligned(offset: int) -> int:
    """Return the next offset in a file at which an array may begin."""
    return -(-offset // _ALIGNMENT) * _ALIGNMENT


def _digest(content: bytes | memoryview) -> str:
    return hashlib.blake2b(content, digest_size=16).hexdigest()
