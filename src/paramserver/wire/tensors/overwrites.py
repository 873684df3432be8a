"""Refuses to use parameters whose file was overwritten in place.

The large tensors of a loaded model are views of its file, so they change with that file. The parameters that a user
holds are `guarded`, and code that computes with them runs inside `unchanged`.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from paramserver.system.mapped_files import MappedFile, named_mappings
from paramserver.wire.errors import ModelError


@contextmanager
def unchanged(arrays: Iterable[Any]) -> Iterator[None]:
    """Check the files of these arrays before and after a block that reads them.

    The first check prevents a bus error if a file has become shorter. The second one discards the result of the block,
    or its error, if a file was overwritten in the meantime.

    Raises:
        ModelError: if a file was overwritten.
    """
    files = named_mappings(arrays)
    _check(files)
    try:
        yield
    finally:
        _check(files)


def guarded(theta: dict[str, Any]) -> dict[str, Any]:
    """Return a dict that raises `ModelError` instead of handing out or pickling the views of an overwritten file.

    If θ is guarded already, or has no views of a file, the result is θ itself.
    """
    if isinstance(theta, _GuardedDict) or not named_mappings(theta.values()):
        return theta
    return _GuardedDict(theta)


def _check(files: Iterable[MappedFile]) -> None:
    for file in files:
        if file.is_overwritten():
            raise ModelError(
                f"{file.path} was overwritten or touched after it was loaded. The model reads its parameters from this "
                "file as it needs them, so it can no longer be used: load it again. To replace a model that is in "
                "use, copy the new one to another name, and then rename it"
            )


class _GuardedDict(dict[str, Any]):
    def __getitem__(self, name: str) -> Any:
        values = super().__getitem__(name)
        _check(named_mappings([values]))
        return values

    def __iter__(self) -> Iterator[str]:
        # Without this method, `dict(theta)` and `{**theta}` would bypass `__getitem__`.
        return super().__iter__()

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self else default  # noqa: SIM401

    def values(self) -> Any:
        _check(named_mappings(super().values()))
        return super().values()

    def items(self) -> Any:
        _check(named_mappings(super().values()))
        return super().items()

    def __repr__(self) -> str:
        return repr(dict(self))

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        # `pickle` and `deepcopy` read the arrays after this method has returned. They go through the pair in order, so
        # its second item checks the files again. The copy is the first item: a plain dict with its own arrays.
        pair = dict(self), _CheckWhenCopied(named_mappings(self.values()))
        return operator.getitem, (pair, 0)


class _CheckWhenCopied:
    def __init__(self, files: Iterable[MappedFile]) -> None:
        self._files = files

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        _check(self._files)
        return tuple, ()
