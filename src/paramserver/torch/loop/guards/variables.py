"""Notices which of a script's plain variables carry a value from one iteration of a loop to the next."""

from __future__ import annotations

import io
import random
from collections import ChainMap, deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, Sampler

from paramserver.torch.loop.guards.bytecode import line_of, loop_names, only_overwrites, script_frame
from paramserver.torch.loop.state.digest import checksum, digest
from paramserver.torch.loop.state.layers import plain_attributes, version_of
from paramserver.torch.loop.state.objects import Objects

#: How deep, and how many entries of each value, a summary looks at.
_DEPTH, _ENTRIES, _MOST = 4, 32, 300

#: These only show or log something, or are compared in another way.
_IGNORED = {"paramserver", "logging", "tqdm", "rich", "wandb", "mlflow", "tensorboard", "tensorboardX", "matplotlib"}
_IGNORED |= {"threading", "amp", "autograd", "profiler"}
_IGNORED_TYPES = ModuleType, type, io.IOBase, DataLoader, Dataset, Sampler

#: For each loop, the variables that had a value when it first began. Others cannot carry one into it.
_bound: dict[tuple[CodeType, int], list[str]] = {}


class Watch:
    """Summarises the variables of the script's loop that is waiting for its next item, except the objects of `join`."""

    def __init__(self, objects: Objects) -> None:
        self._objects, self._frame = objects, script_frame()
        place = self._frame.f_code, self._frame.f_lasti
        self.line, self.names = line_of(self._frame), loop_names(*place)
        self._watched = _bound.setdefault(place, sorted(self.names.read & self.values.keys()))
        self._before = self._summary()

    @property
    def values(self) -> Mapping[str, Any]:
        """The variables that the loop can see."""
        return ChainMap(self._frame.f_locals, self._frame.f_globals)

    def _summary(self) -> dict[str, object]:
        objects, values = self._objects, self.values
        parameters, buffers = objects.tensors()
        saved = [*objects.all.values(), *objects.layers.all().values(), *parameters.values()]
        saved += [getattr(*each) for each in buffers.values()]
        saved += [value for each in objects.others.values() for value in getattr(each, "__dict__", {}).values()]
        return summary({name: values.get(name) for name in self._watched}, {*map(id, saved)})

    def changed(self) -> list[str]:
        """Return the variables that have changed since the watch began, such as `total` or `meter.sum`."""
        return changed(self._before, self._summary())


def summary(values: Mapping[str, Any], skipped: Collection[int] = ()) -> dict[str, object]:
    """Return a sample of nested values, by their paths. `skipped` has the ids of objects to leave out."""
    found: dict[str, object] = {}
    for name, value in values.items():
        # An unusual object must not stop the training.
        with suppress(Exception):
            found.update(islice(_samples(name, value, _DEPTH, skipped), _MOST))
    return found


def changed(before: dict[str, object], after: dict[str, object]) -> list[str]:
    """Return the first path of each variable at which two summaries differ."""
    first: dict[str, str] = {}
    for path, sample in after.items():
        if before.get(path, sample) != sample:
            first.setdefault(variable_of(path), path)
    return [*first.values()]


def variable_of(path: str) -> str:
    """Return the name with which a path begins."""
    return path.partition(".")[0].partition("[")[0]


def _samples(path: str, value: Any, depth: int, skipped: Collection[int]) -> Iterator[tuple[str, object]]:
    if isinstance(value, int | float | str | np.generic | None):
        yield path, value if isinstance(value, str) else repr(value)
    elif id(value) in skipped or isinstance(value, _IGNORED_TYPES) or _IGNORED & {*type(value).__module__.split(".")}:
        yield path, "ignored"
    else:
        yield path, _sample(value)
        for inner, each in islice(_entries(path, value), _ENTRIES if depth else 0):
            yield from _samples(inner, each, depth - 1, skipped)


def _sample(value: Any) -> object:
    if isinstance(value, torch.Tensor | np.ndarray):
        corner = value[tuple(slice(None, None, size // 4 or 1) for size in value.shape)]
        return value.shape, version_of(value), checksum(corner) if torch.is_tensor(value) else digest(corner)
    if isinstance(value, np.random.Generator):
        return repr(value.bit_generator.state)
    if isinstance(value, torch.Generator | np.random.RandomState | random.Random):
        is_global = value in (torch.default_generator, np.random.mtrand._rand, vars(random)["_inst"])
        return is_global or digest(value.getstate() if isinstance(value, random.Random) else value.get_state())
    if isinstance(value, Iterator):
        # Its position cannot be seen, but a loop that uses it advances it.
        return object()
    return len(value) if isinstance(value, dict | list | tuple | set | deque) else type(value)


def _entries(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        yield from ((f"{path}[{key!r}]" if isinstance(key, str | int) else path + "[…]", v) for key, v in value.items())
    elif isinstance(value, list | tuple | deque):
        yield from ((f"{path}[{number}]", each) for number, each in enumerate(value))
    elif isinstance(value, MethodType):
        yield path, value.__self__
    elif isinstance(value, FunctionType) and "-packages" not in (code := value.__code__).co_filename:
        yield from ((name, value.__globals__[name]) for name in code.co_names if name in value.__globals__)
        yield from zip(code.co_freevars, (cell.cell_contents for cell in value.__closure__ or ()), strict=True)
    elif isinstance(value, torch.nn.Module):
        tensors = chain(plain_attributes(value).items(), value.named_parameters(), value.named_buffers())
        yield from ((f"{path}.{name}", each) for name, each in tensors)
    else:
        kind: type = type(value)
        for name, each in getattr(value, "__dict__", {}).items():
            if not only_overwrites(kind, name):
                yield f"{path}.{name}", each
