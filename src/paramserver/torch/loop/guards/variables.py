"""Notices which of a script's plain variables carry a value from one iteration of a loop to the next."""

from __future__ import annotations

import io
import logging
import math
import random
import sys
import zlib
from collections import ChainMap, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from itertools import chain, islice
from pathlib import Path
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from paramserver.models.loading.import_path import is_installed
from paramserver.torch.loop.early_exit import script_frame
from paramserver.torch.loop.guards.bytecode import line_of, loop_names, only_overwrites
from paramserver.torch.loop.state.digest import checksum, digest
from paramserver.torch.loop.state.layers import other_attributes, plain_attributes, version_of
from paramserver.torch.loop.state.objects import Objects
from paramserver.torch.loop.state.variables import Variables
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

#: Of a tensor or container with more elements, and of an array with more bytes, only some values are compared. Unlike
#: an array, a tensor counts its changes.
_ELEMENTS, _BYTES = 1 << 16, 1 << 23

#: How deep, and how many entries of a container and of a whole variable, a summary looks at.
_DEPTH, _ENTRIES, _MOST = 4, 32, 500

#: These only show or log something, or are compared in another way.
_IGNORED = {"paramserver", "logging", "tqdm", "rich", "wandb", "mlflow", "tensorboard", "tensorboardX", "matplotlib"}
_IGNORED |= {"threading", "amp", "autograd", "profiler", "_dynamo"}

#: Classes of the standard library that only hold the script's own values.
_NAMESPACES = "types.SimpleNamespace", "argparse.Namespace"

#: For each loop, the variables that had a value when it first began. Others cannot carry one into it.
_bound: dict[tuple[CodeType, int], list[str]] = {}


class _Array(NamedTuple):
    shape: tuple[int, ...]
    checksum: int
    version: int = 0


class Watch:
    """Summarises the variables of the script's loop that is waiting for its next item, except those that are saved.

    Args:
        has_results: also those that the loop only assigns for the code after it, such as the best weights.
    """

    def __init__(self, objects: Objects, has_results: bool = False) -> None:
        self._objects = objects
        self._frame = script_frame()
        place = self._frame.f_code, self._frame.f_lasti
        self.line = line_of(self._frame)
        self.names = loop_names(*place)
        bound = _bound.setdefault(place, sorted((self.names.read | self.names.read_after) & self.values.keys()))
        self._watched = [name for name in bound if has_results or name in self.names.read]
        self._before = self._summary()

    @property
    def values(self) -> Mapping[str, Any]:
        """The variables that the loop can see."""
        return ChainMap(self._frame.f_locals, self._frame.f_globals)

    def _summary(self) -> dict[str, object]:
        objects = self._objects
        values = self.values
        parameters, buffers = objects.tensors()
        saved = [*objects.all.values(), *objects.layers.all().values(), *parameters.values()]
        saved += [getattr(*each) for each in buffers.values()]
        saved += [value for each in objects.others.values() for value in getattr(each, "__dict__", {}).values()]
        saved += [group for each in objects.optimizers.values() for group in each.param_groups]
        watched = {name: values.get(name) for name in self._watched}
        seen = set()
        for path, layer in objects.layers.all().items():
            for name, value in other_attributes(layer).items():
                is_result = only_overwrites(layer.__class__, name, in_all_methods=isinstance(value, list | dict))
                # Many layers may share one configuration.
                if isinstance(value, int | None) or not (id(value) in seen or is_result):
                    watched[f"{path}.{name}"] = value
                    seen.add(id(value))
        return summary(watched, {*map(id, saved)})

    def changed(self) -> list[str]:
        """Return the variables that have changed since the watch began, such as `total` or `meter.sum`."""
        # The loop itself sets its own variable, also in a restarted process.
        return [path for path in changed(self._before, self._summary()) if variable_of(path) not in self.names.targets]

    def checksums(self) -> dict[str, int]:
        """Return those of the tensors and arrays when the watch began."""
        return {path: each.checksum for path, each in self._before.items() if isinstance(each, _Array)}


def summary(values: Mapping[str, Any], skipped: Collection[int] = ()) -> dict[str, object]:
    """Return a sample of nested values, by their paths. `skipped` has the ids of objects to leave out."""
    found: dict[str, object] = {}
    for name, value in values.items():
        # An unusual object must not stop the training.
        with suppress(Exception):
            found.update(islice(_samples(name, value, skipped), _MOST))
    return found


def changed(before: dict[str, object], after: dict[str, object]) -> list[str]:
    """Return the first path of each variable at which two summaries differ."""
    first: dict[str, str] = {}
    for path, sample in after.items():
        if before.get(path, sample) != sample:
            first.setdefault(variable_of(path), path)
    return [*first.values()]


def listed(names: Iterable[str]) -> str:
    """Return names for a message."""
    return ", ".join(f"`{name}`" for name in names)


def variable_of(path: str) -> str:
    """Return the name with which a path begins."""
    return path.partition(".")[0].partition("[")[0]


def _samples(name: str, variable: Any, skipped: Collection[int]) -> Iterator[tuple[str, object]]:
    # Breadth first, so that one large attribute does not hide the others.
    waiting = deque([(name, variable, _DEPTH)])
    while waiting:
        path, value, depth = waiting.popleft()
        if isinstance(value, int | float | str | np.generic | None):
            yield path, value if isinstance(value, str) else repr(value)
        elif id(value) in skipped or isinstance(value, io.IOBase) or _IGNORED & {*type(value).__module__.split(".")}:
            yield path, "ignored"
        else:
            yield path, _sample(value)
            most = _ENTRIES if isinstance(value, dict | list | tuple | deque) else _MOST
            waiting += ((*each, depth - 1) for each in islice(_entries(path, value), most if depth else 0))


def _sample(value: Any) -> object:
    if isinstance(value, torch.Tensor | np.ndarray):
        is_array = isinstance(value, np.ndarray) and value.dtype != object
        is_large = value.nbytes > _BYTES if is_array else math.prod(value.shape) > _ELEMENTS
        some = value[tuple(slice(None, None, size // 8 or 1) for size in value.shape)] if is_large else value
        if torch.is_tensor(some):
            number = checksum(some)
        elif is_array:
            number = zlib.crc32(some.tobytes())
        else:
            number = zlib.crc32(digest(some))
        return _Array(value.shape, number, _changes(value))
    if isinstance(value, np.random.Generator):
        return repr(value.bit_generator.state)
    if isinstance(value, torch.Generator | np.random.RandomState | random.Random):
        is_global = value in (torch.default_generator, np.random.mtrand._rand, vars(random)["_inst"])
        return is_global or digest(value.getstate() if isinstance(value, random.Random) else value.get_state())
    if isinstance(value, FunctionType | BuiltinFunctionType):
        return value.__qualname__
    if isinstance(value, Iterator):
        # Its position cannot be seen, but a loop that uses it advances it.
        return object()
    if isinstance(value, dict | list | tuple | set | deque):
        rest = islice(value.values() if isinstance(value, dict) else value, _ENTRIES, _ELEMENTS)
        return len(value), hash(tuple(each for each in rest if type(each) in (bool, int, float) and each == each))
    return type(value)


def _changes(value: Any) -> int:
    """Count the changes of a tensor, and those of its gradient, because the parts average only those of parameters."""
    gradient = value.grad if type(value) is torch.Tensor and value.is_leaf else None
    if gradient is None:
        return version_of(value)
    return version_of(value) + version_of(gradient) + 1


def _entries(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        yield from ((f"{path}[{key!r}]" if isinstance(key, str | int) else path + "[…]", v) for key, v in value.items())
    elif isinstance(value, list | tuple | deque):
        yield from ((f"{path}[{number}]", each) for number, each in enumerate(value))
    elif isinstance(value, MethodType):
        yield path, value.__self__
    elif isinstance(value, FunctionType) and _is_of_project(value.__module__):
        code = value.__code__
        yield from ((name, value.__globals__[name]) for name in code.co_names if name in value.__globals__)
        yield from zip(code.co_freevars, (cell.cell_contents for cell in value.__closure__ or ()), strict=True)
    elif isinstance(value, torch.nn.Module):
        own = plain_attributes(value) | value._buffers
        tensors = chain(
            own.items(), islice(value.named_parameters(), _ENTRIES), islice(value.named_buffers(), _ENTRIES)
        )
        yield from ((f"{path}.{name}", each) for name, each in tensors)
    elif isinstance(value, ModuleType | type):
        if _is_of_project(value.__name__ if isinstance(value, ModuleType) else value.__module__):
            public = {name: each for name, each in vars(value).items() if not name.startswith("_")}
            yield from ((f"{path}.{name}", each) for name, each in public.items() if not callable(each))
            if isinstance(value, type):
                # Their global variables.
                methods = (each for each in vars(value).values() if isinstance(each, FunctionType))
                yield from (entry for each in methods for entry in _entries(path, each) if not callable(entry[1]))
    elif isinstance(value, DataLoader):
        yield f"{path}.dataset.tensors", getattr(value.dataset, "tensors", None)
        for name in ("sampler", "batch_sampler", "dataset"):
            owner = getattr(value, name)
            if _is_of_project(type(owner).__module__):
                # The containers of a dataset with row numbers are usually caches, and the run seeds a `generator`.
                is_indexed = name == "dataset" and not isinstance(owner, IterableDataset)
                kinds = (int, float, np.ndarray, torch.Tensor) if is_indexed else object
                entries = _entries(f"{path}.{name}", owner)
                yield from (
                    each for each in entries if isinstance(each[1], kinds) and not each[0].endswith(".generator")
                )
    elif _is_examined(value):
        kind: type = type(value)
        if _is_of_project(kind.__module__):
            yield kind.__name__, kind
        slots = {name: getattr(value, name, None) for name in getattr(kind, "__slots__", ())}
        for name, each in {**slots, **getattr(value, "__dict__", {})}.items():
            # One method may set a best score, a flag or class weights, and another use them.
            is_kept = isinstance(each, bool | float | dict | np.ndarray) or (torch.is_tensor(each) and each.dim() == 1)
            if not only_overwrites(kind, name, in_all_methods=is_kept):
                yield f"{path}.{name}", each
            elif isinstance(each, int | float | str | tuple | dict | torch.Tensor | np.ndarray | None):
                yield f"{path}.{name}", version_of(each) or "ignored"
            else:
                # A list or a random generator also changes without being assigned.
                yield f"{path}.{name}", len(each) if isinstance(each, list) else each


def _is_examined(value: Any) -> bool:
    """Return whether to look at an object's attributes. Those of other library objects are mostly caches and timers."""
    kind = type(value)
    is_namespace = f"{kind.__module__}.{kind.__name__}" in _NAMESPACES
    return is_namespace or hasattr(kind, "state_dict") or _is_of_project(kind.__module__)


@cache
def _is_of_project(module: str) -> bool:
    file = getattr(sys.modules.get(module), "__file__", None)
    return module == "__main__" or (
        file is not None and not (is_installed(Path(file)) or module.startswith("paramserver"))
    )


def warn_of_persistent_workers(watch: Watch) -> None:
    """Warn of a loader that the script has read itself, and whose workers keep their random numbers."""
    for name, value in watch.values.items():
        if issubclass(type(value), DataLoader) and getattr(value, "_iterator", None) is not None:
            warn_once(
                log,
                f"`{name}` has persistent workers, so random numbers in a loop over it change with a restart. Leave "
                "out persistent_workers, or pass the loader to run.divide",
            )


def warn_of_aliases(objects: Objects) -> None:
    """Warn if `Variables` hold the model's own tensors. After a restart they would be copies."""
    own = {each.data_ptr() for each in objects.tensors().parameters.values() if each.numel()}
    for variables in (each for each in objects.others.values() if isinstance(each, Variables)):
        for name, value in vars(variables).items():
            tensors = filter(torch.is_tensor, value.values() if isinstance(value, dict) else ())
            if any(each.layout == torch.strided and each.data_ptr() in own for each in tensors):
                warn_once(
                    log, f"Variables.{name} changes with the model: keep copy.deepcopy(model.state_dict()) instead"
                )
