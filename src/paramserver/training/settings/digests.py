"""Digests of the models and data in a program, which stay the same when the program is started again.

They tell whether a call of `train` matches the job in a run directory. Pickles cannot, because their bytes differ
from process to process. A digest covers the user's code, with the constants and functions that it refers to, and the
attributes of an object. It leaves out what a continued run does not depend on: the trained tensors of a PyTorch
module, which come from the snapshot, and the state of random generators.

Code is hashed as bytecode, so its digests can be compared only within one minor version of Python.
"""

from __future__ import annotations

import dis
import hashlib
import os
import random
import sys
from collections.abc import Collection, Generator, Iterator, Mapping
from contextlib import suppress
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, resolve_name
from pathlib import Path
from types import CodeType, FunctionType, MappingProxyType, ModuleType
from typing import Any

import numpy as np

from paramserver.models.examples import Examples, tree_leaves
from paramserver.models.loading.import_path import is_installed
from paramserver.tabular.source import COLUMN_ATTRIBUTES, Source
from paramserver.wire.errors import RequestError

#: Number of examples that are compared for a data set that reads its own files.
SAMPLE_SIZE = 64

#: Maximum nesting of an object. Without a limit, one that creates new parts without end would use up the memory.
MAX_DEPTH = 200_000

#: Arrays are hashed in blocks of about this size, so that a strided one is never copied as a whole.
_BLOCK_BYTES = 1 << 24
_PRIMITIVE_TYPES = (type(None), bool, int, float, complex, str, bytes)
_IGNORED_TYPES = (random.Random, np.random.Generator, np.random.RandomState, type(os.environ))
#: Buffers of batch normalisation, which training changes.
_BATCH_NORM_BUFFERS = ("running_mean", "running_var", "num_batches_tracked")


def object_digest(value: Any, without: Collection[tuple[str, str]] = ()) -> str:
    """Return the digest of a model, a method or any other object, `without` some attributes of some classes.

    Raises:
        RequestError: if it is nested more deeply than `MAX_DEPTH`.
    """
    return _Digests(without).of(value).hex()


def table_digest(table: Source) -> str:
    """Return the digest of the rows of a table as training reads them, whichever library holds them."""
    x, y, weights = table.read_all()
    features = x if isinstance(x, np.ndarray) else (x.shape, x.data, x.indices, x.indptr)
    return object_digest((features, y, weights, [getattr(table, name) for name in COLUMN_ATTRIBUTES]))


def examples_digest(examples: Examples) -> str:
    """Return the digest of examples. Arrays are hashed in full; otherwise, the count and `SAMPLE_SIZE` examples are."""
    if examples.are_in_memory:
        return object_digest(examples)
    rows = np.unique(np.linspace(0, len(examples) - 1, SAMPLE_SIZE, dtype=np.int64))
    samples = set()
    # Ignore unreadable examples here. Training reports them later.
    with suppress(Exception):
        for _ in range(2):
            samples.add(object_digest(tree_leaves(examples.read_seeded(rows))))
    # Examples that change on every read, because they use their own random generator, cannot identify the data set.
    return object_digest((len(examples), [*samples] if len(samples) == 1 else None))


class _Digests:
    """Computes digests, once for each object. Circular references are allowed."""

    def __init__(self, without: Collection[tuple[str, str]]) -> None:
        self._without = without
        #: Objects and their digests, by `id`. The object is kept, so that its id is not used again.
        self._known: dict[int, tuple[Any, bytes]] = {}

    def of(self, value: Any) -> bytes:
        """Return the digest of an object. An explicit stack allows nesting beyond Python's recursion limit."""
        if (digest := self._at_once(value)) is not None:
            return digest
        stack = [self._compute(value)]
        while True:
            try:
                part = next(stack[-1]) if digest is None else stack[-1].send(digest)
            except StopIteration as finished:
                stack.pop()
                digest = bytes(finished.value)
                if not stack:
                    return digest
                continue
            if (digest := self._at_once(part)) is None:
                stack.append(self._compute(part))
            if len(stack) > MAX_DEPTH:
                raise RequestError(
                    f"an object of type {type(value).__qualname__} is nested more than {MAX_DEPTH} levels deep, so it "
                    "cannot be compared with that of an earlier run. Pass run=False to train without a run directory"
                )

    def _at_once(self, value: Any) -> bytes | None:
        """Return the digest of a primitive value or a known object; None for any other."""
        if type(value) in _PRIMITIVE_TYPES:
            return hashlib.sha256(repr(value).encode(errors="replace")).digest()[:16]
        return self._known[id(value)][1] if id(value) in self._known else None

    def _compute(self, value: Any) -> Generator[Any, bytes, bytes]:
        """Return the digest of a new object. Yields each object whose digest it needs, and is sent that digest."""
        self._known[id(value)] = value, b""
        # Sort by digest, because the order of a set or a dictionary may differ between processes.
        digests = {}
        parts: Iterator[Any]
        is_set = isinstance(value, set | frozenset)
        if is_set or type(value) in (dict, MappingProxyType):
            keys = [*value]
            for key in keys:
                digests[id(key)] = yield key
            keys.sort(key=lambda key: digests[id(key)])
            parts = (part for key in keys for part in ([digests[id(key)]] if is_set else [key, value[key]]))
        else:
            parts = _parts(value)
            if left_out := {name for kind, name in self._without if kind == type(value).__name__}:
                parts = (_without(part, left_out) if type(part) is dict else part for part in parts)
        digest = hashlib.sha256()
        for part in parts:
            digest.update(part if isinstance(part, memoryview) else (yield part))
        self._known[id(value)] = value, digest.digest()[:16]
        return self._known[id(value)][1]


def _without(attributes: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    return {name: value for name, value in attributes.items() if name not in names}


def _parts(value: Any) -> Iterator[Any]:
    """Yield the parts of anything but a set or a dictionary: other objects, or raw bytes as a memoryview."""
    torch = sys.modules.get("torch")
    if isinstance(value, np.ndarray | np.generic):
        yield from _array_parts(np.asarray(value))
    elif type(value) in (list, tuple):
        yield from value
    elif isinstance(value, FunctionType):
        yield from _function_parts(value)
    elif isinstance(value, CodeType):
        yield from (value.co_code, value.co_names, value.co_consts)
    elif isinstance(value, type):
        yield from _class_parts(value)
    elif isinstance(value, ModuleType):
        yield value.__name__
        if not _is_installed(value.__name__):
            yield {name: each for name, each in vars(value).items() if not name.startswith("__")}
    elif isinstance(value, _IGNORED_TYPES) or (torch is not None and isinstance(value, torch.Generator)):
        yield type(value).__name__
    elif torch is not None and isinstance(value, torch.Tensor):
        yield from _tensor_parts(value, torch)
    elif torch is not None and isinstance(value, torch.nn.Module):
        yield from _module_parts(getattr(value, "_orig_mod", value), torch)
    else:
        yield from _instance_parts(value)


def _array_parts(array: np.ndarray[Any, Any]) -> Iterator[Any]:
    yield str(array.dtype), array.shape
    if array.dtype.hasobject:
        yield array.tolist()
    elif array.size:
        rows = np.atleast_1d(array)
        step = max(1, _BLOCK_BYTES * len(rows) // max(1, rows.nbytes))
        for start in range(0, len(rows), step):
            yield np.ascontiguousarray(rows[start : start + step]).reshape(-1).view(np.uint8).data


def _tensor_parts(tensor: Any, torch: Any) -> Iterator[Any]:
    yield str(tensor.dtype), tuple(tensor.shape), tensor.requires_grad
    if tensor.is_meta:
        yield "meta"
    elif not tensor.requires_grad:
        # Some tensors have no plain bytes, such as sparse and quantised ones.
        with suppress(RuntimeError, TypeError):
            yield tensor.cpu().contiguous().reshape(-1).view(torch.uint8).numpy()


def _module_parts(module: Any, torch: Any) -> Iterator[Any]:
    """Yield the parts of a PyTorch module, without PyTorch's bookkeeping, such as the mode and the hook ids."""
    internal = vars(torch.nn.Module())
    yield type(module), {name: each for name, each in vars(module).items() if name not in internal}
    yield dict(module.named_parameters(recurse=False)), [*module.named_children()]
    yield [
        [*getattr(module, f"_{kind}_hooks").values()] for kind in ("forward_pre", "forward", "backward_pre", "backward")
    ]
    yield {name: each for name, each in module.named_buffers(recurse=False) if name not in _BATCH_NORM_BUFFERS}


def _function_parts(function: FunctionType) -> Iterator[Any]:
    code = function.__code__
    if _is_installed(function.__module__):
        yield function.__module__, function.__qualname__
        if "<locals>" not in function.__qualname__:
            return
    elif hasattr(function, "__wrapped__") and is_installed(Path(code.co_filename)):
        # A library's decorator around a user's function.
        yield function.__wrapped__, getattr(function, "registry", None)
        return
    else:
        constants = list(code.co_consts)
        if constants[:1] == [function.__doc__]:
            # Leave out the docstring, so that editing it does not change the digest.
            constants[0] = None
        yield code.co_code, code.co_names, constants
        names = _names_in(code)
        used = {name: target for name, target in function.__globals__.items() if name in names}
        yield function.__defaults__, function.__kwdefaults__, vars(function)
        for name, target in (*sorted(used.items()), *_imported_by(code, function.__globals__.get("__package__"))):
            # Hash only the names that the function uses: a settings module may also hold the number of epochs.
            is_user_module = isinstance(target, ModuleType) and not _is_installed(target.__name__)
            yield (
                name,
                {key: value for key, value in vars(target).items() if key in names} if is_user_module else target,
            )
    for cell in function.__closure__ or ():
        # A variable of the closure may have no value yet.
        with suppress(ValueError):
            yield cell.cell_contents


def _names_in(code: CodeType) -> set[str]:
    """Return the global names and the attributes that a function may use, also through `getattr`."""
    names = {name for each in codes_in(code) for name in (*each.co_names, *each.co_consts) if isinstance(name, str)}
    return {name for name in names if not name.startswith("__")}


def _imported_by(code: CodeType, package: str | None) -> Iterator[tuple[str, ModuleType]]:
    """Yield the user's modules that a function imports when it runs, with their names."""
    for inner in codes_in(code):
        instructions = [
            instruction for instruction in dis.get_instructions(inner) if instruction.opname != "EXTENDED_ARG"
        ]
        # The level of a relative import is loaded two instructions earlier.
        for level, instruction in zip(instructions, instructions[2:], strict=False):
            if instruction.opname == "IMPORT_NAME":
                # Ignore failed imports here. Training reports them later.
                with suppress(Exception):
                    name = resolve_name("." * level.argval + instruction.argval, package)
                    top = find_spec(name.partition(".")[0])
                    if top is not None and not all(map(is_installed, _files_of(top))):
                        yield name, import_module(name)


def _files_of(spec: ModuleSpec) -> list[Path]:
    return [*map(Path, [str(spec.origin)] if spec.has_location else spec.submodule_search_locations or ())]


def codes_in(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of a function and of its inner functions."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from codes_in(constant)


def _class_parts(kind: type) -> Iterator[Any]:
    yield kind.__qualname__
    if not _is_installed(kind.__module__):
        # Skip the special attributes that Python adds, since some of them appear only after pickling.
        attributes = {name: each for name, each in vars(kind).items() if name != "_abc_impl"}
        yield {name: each for name, each in attributes.items() if not name.startswith("__") or callable(each)}
        yield kind.__bases__


def _instance_parts(value: Any) -> Iterator[Any]:
    if isinstance(value, property):
        yield value.fget
        return
    if isinstance(value, staticmethod | classmethod):
        yield value.__func__
        return
    yield type(value)
    attributes = getattr(value, "__dict__", None)
    if isinstance(attributes, Mapping) and "__wrapped__" in attributes:
        # For a wrapper such as a cached or compiled function, hash the wrapped function.
        yield attributes["__wrapped__"]
        return
    try:
        reduced = value.__reduce_ex__(4)
    except Exception:
        # Fall back to the attributes for an unpicklable object, such as a lock or an open file.
        yield attributes
        return
    for part in [reduced] if isinstance(reduced, str) else reduced:
        yield [*part] if isinstance(part, Iterator) else part


def _is_installed(module: str | None) -> bool:
    """Return whether a module belongs to Python or to a library, whose code is compared only by its name."""
    if module == "__main__" or (loaded := sys.modules.get(module or "")) is None:
        return False
    file = getattr(loaded, "__file__", None)
    return file is None or is_installed(Path(file))
