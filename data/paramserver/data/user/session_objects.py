"""Models and data that exist only in the user's program. A job contains their names, never the objects themselves.

In the program itself, a name stands for the object. For worker processes on the same machine, `write` puts the object
into a file. Reading such a file can run any code, so restricted workers refuse it. The name of the file contains the
hash of its content, so nobody can change its code without changing the job. Large arrays are memory-mapped, and are
not checked again.
"""

from __future__ import annotations

import hashlib
import io
import mmap
import pickle
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from itertools import count
from pathlib import Path
from types import ModuleType
from typing import Any

import cloudpickle

from paramserver.data.user.access import is_installed
from paramserver.wire.errors import ModelError

#: The extension of files that `write` creates.
SUFFIX = ".pickle"

#: The file name in tracebacks of code that cloudpickle has loaded.
SENT_CODE = "<dynamic-code>"

#: The prefix of all names of objects.
PREFIX = "session:"

#: Larger arrays are stored apart, so that several processes share their memory.
_LARGE_BYTES = 1 << 16
#: The first bytes of a file with separately stored arrays. The length of the pickle follows.
_WITH_ARRAYS = b"\x93ARRAYS\0"
_HEADER_BYTES = len(_WITH_ARRAYS) + 8
_ALIGNMENT = 64

#: Saved models and runs may refer to classes by their former modules.
_MOVED = {
    f"paramserver.worker.models.{name}": f"paramserver.worker.models.frameworks.{name}"
    for name in ("torch_module", "torch_examples", "jax_function", "array_examples")
}

#: Each object in a list of its own, so that one object can have several names.
_objects: dict[str, list[Any]] = {}
_numbers = count(2)


@contextmanager
def named(title: str, value: Any) -> Iterator[str]:
    """Yield a name for an object, such as `session:Huber`. It is valid in this process until the block ends."""
    name, held = f"{PREFIX}{title}", [value]
    # Other threads may train at the same time.
    while _objects.setdefault(name, held) is not held:
        name = f"{PREFIX}{title}-{next(_numbers)}"
    try:
        yield name
    finally:
        del _objects[name]


@contextmanager
def known_as(name: str, value: Any) -> Iterator[None]:
    """Bind a name that other processes also use to an object in this process, until the block ends."""
    _objects[name] = [value]
    try:
        yield
    finally:
        del _objects[name]


def is_named(name: str) -> bool:
    """Return whether an object of this process has this name."""
    return name in _objects


def find(name: str) -> Any:
    """Return the object with this name."""
    return _objects[name][0]


def write(folder: Path, title: str, value: Any, with_own_modules: bool = False) -> Path:
    """Write an object to a new file `TITLE-HASH.pickle`, and return its path.

    Raises:
        ModelError: if the object cannot be written.
    """
    code, arrays = pickled(value, with_own_modules)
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
        return write(folder, title, value, with_own_modules=True)
    except ModelError:
        # A module may hold an object that cannot be written, such as a lock. Other processes then import it.
        return write(folder, title, value)


def pickled(value: Any, with_own_modules: bool = False) -> tuple[bytes, list[memoryview]]:
    """Return an object as bytes and its large arrays, for processes on this machine with the same Python.

    The bytes begin with the folders of modules, and the sizes and digests of the arrays, which readers memory-map.
    Classes and functions of the running script or notebook are written with their code. Others are written by name.

    Args:
        value: the object.
        with_own_modules: write the code of all modules that are not installed, so that the file can be moved.

    Raises:
        ModelError: if the object cannot be written.
    """
    own = _own_modules() if with_own_modules else []
    for module in own:
        cloudpickle.register_pickle_by_value(module)
    arrays: list[memoryview] = []
    try:
        code = _dumps(value, arrays)
    except Exception as error:
        raise ModelError(
            f"{type(value).__name__} cannot be sent to worker processes: {type(error).__name__}: {error}. Open files, "
            "connections and locks in a method instead of storing them, or train in this process with workers=0"
        ) from error
    finally:
        for module in own:
            cloudpickle.unregister_pickle_by_value(module)
    # Other processes need the same folders to find the modules.
    folders = [str(Path(folder).resolve()) for folder in sys.path]
    described = [(array.nbytes, _digest(array)) for array in arrays]
    return cloudpickle.dumps((folders, described) if arrays else folders) + code, arrays


def _dumps(value: Any, arrays: list[memoryview]) -> bytes:
    """Pickle an object, but append its large arrays and tensors to `arrays` instead of including them."""
    torch = sys.modules.get("torch")

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, each: Any) -> Any:
            if torch is not None and type(each) is torch.Tensor and _is_plain(each):
                return torch.from_numpy, (each.numpy(),)
            if isinstance(each, ModuleType) and type(each) is not ModuleType and sys.modules.get(each.__name__) is each:
                # Such as `torch.classes`, which is pickled if a method uses torch and an attribute named `classes`.
                return import_module, (each.__name__,)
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


def _own_modules() -> list[ModuleType]:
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


def read(path: Path) -> Any:
    """Return the object in a file, with the modules of the program that wrote it.

    Raises:
        ValueError: if the content does not match the hash in the name.
    """
    # Read only once, because the file could be changed between the check and the use.
    with path.open("rb") as opened:
        start = opened.read(_HEADER_BYTES)
        has_arrays = start.startswith(_WITH_ARRAYS)
        code = opened.read(int.from_bytes(start[-8:], "little")) if has_arrays else start + opened.read()
        offset = opened.tell()
        # Changes in memory do not reach the file.
        mapped = mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_COPY) if has_arrays else b""
    if not path.stem.endswith(f"-{_digest(code)}"):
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
    sys.path[:] = [*folders, *(folder for folder in sys.path if folder not in folders)]
    return _Unpickler(file, buffers=arrays).load()


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return super().find_class(_MOVED.get(module, module), name)


def _aligned(offset: int) -> int:
    """Return the next offset in a file at which an array may begin."""
    return -(-offset // _ALIGNMENT) * _ALIGNMENT


def _digest(content: bytes | memoryview) -> str:
    return hashlib.blake2b(content, digest_size=16).hexdigest()
