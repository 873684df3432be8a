"""Data that the model reads itself, such as a `Dataset` of PyTorch: the engine knows only the number of examples."""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from paramserver.data.files.remote import is_url
from paramserver.data.formats import open_source
from paramserver.data.function_source import call
from paramserver.data.source import ArraySource
from paramserver.data.user import session_objects
from paramserver.data.user.access import data_path, restriction
from paramserver.data.user.user_code import load_object
from paramserver.wire.errors import DataError


class Examples(ABC):
    """Examples in the form that the framework of the model expects."""

    #: The names of the classes, if text targets were replaced with class numbers.
    names: Sequence[str] = ()

    @abstractmethod
    def __len__(self) -> int:
        """Return the number of examples."""

    @abstractmethod
    def take(self, rows: NDArray[np.int64]) -> Any:
        """Return the examples with these numbers as one batch."""

    @abstractmethod
    def only(self, rows: NDArray[np.int64]) -> Self:
        """Return some of the examples, without reading them."""

    @property
    @abstractmethod
    def label_type(self) -> str:
        """What the targets are: "whole" or "float"."""


def as_given(name: str, base: Path | None) -> Any:
    """Return the named data without conversion: a dataset or a pair of arrays; None if it is a table.

    Raises:
        DataError: if a function fails.
    """
    if restriction() is None and session_objects.is_named(name):
        found = session_objects.find(name)
    elif name.startswith("builtin:") or is_url(name):
        return None
    elif data_path(base, name).exists() or ":" not in name:
        source = open_source(name, "", base) if name.endswith(".npz") else None
        return source.arrays if isinstance(source, ArraySource) else None
    else:
        found = load_object(name, base, DataError)
        if inspect.isroutine(found):
            if {"start", "stop"} <= {*inspect.signature(found).parameters}:
                return None
            found = call(name, found)
    return None if _is_table(found) else found


def _is_table(data: Any) -> bool:
    """Return whether data has columns. A pair of arrays has none."""
    if isinstance(data, tuple):
        return len(data) == 3 or any(map(_has_columns, data[:1]))
    return isinstance(data, Mapping | np.ndarray) or _has_columns(data)


def _has_columns(data: Any) -> bool:
    is_records = isinstance(data, Sequence) and len(data) > 0 and isinstance(data[0], Mapping)
    return is_records or any(
        hasattr(data, name) for name in ("iloc", "get_columns", "collect_schema", "__arrow_c_stream__", "tocsr")
    )
