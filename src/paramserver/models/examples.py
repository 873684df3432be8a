"""Data that the model reads itself, such as a `Dataset` of PyTorch: the engine knows only the number of examples."""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from pkgutil import resolve_name
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from paramserver.models.built_in import READ_ARRAYS
from paramserver.models.loading.access import Access
from paramserver.models.loading.error_text import describe_error
from paramserver.models.loading.user_code import load_object
from paramserver.wire.errors import DataError, ParamserverError
from paramserver.wire.job.file_names import is_url
from paramserver.wire.job.section import is_custom


class Examples(ABC):
    """Examples in the form that the framework of the model expects."""

    #: The names of the classes, if text targets were replaced with class numbers.
    names: Sequence[str] = ()

    @property
    def are_in_memory(self) -> bool:
        """Whether the examples are arrays in this object, rather than read or computed when they are needed."""
        return True

    @property
    def has_repeats(self) -> bool:
        """Whether an example is known to be used more than once. Copies of examples are not detected."""
        return False

    @abstractmethod
    def __len__(self) -> int:
        """Return the number of examples."""

    @abstractmethod
    def read(self, rows: NDArray[np.int64]) -> Any:
        """Return the examples with these numbers as one batch."""

    def read_seeded(self, rows: NDArray[np.int64]) -> Any:
        """Like `read`, but random transforms draw the same numbers in every process."""
        return self.read(rows)

    @abstractmethod
    def only(self, rows: NDArray[np.int64]) -> Self:
        """Return some of the examples, without reading them."""

    @property
    @abstractmethod
    def label_type(self) -> str:
        """What the targets are: "whole" or "float"."""

    @property
    def label_is_column(self) -> bool:
        """Whether predictions of shape (n,) must become (n, 1) to match the targets."""
        return False


def load_unconverted(name: str, access: Access) -> Any:
    """Return the named data without conversion: a dataset or a pair of arrays; None if it is a table.

    Raises:
        DataError: if a function fails.
    """
    if name in access.objects:
        data = access.objects[name]
    elif name.startswith("builtin:") or is_url(name):
        return None
    elif access.data_path(name).exists() or not is_custom(name):
        return resolve_name(READ_ARRAYS)(name, access) if name.endswith(".npz") else None
    else:
        data = load_object(name, access, DataError)
        if inspect.isroutine(data):
            data = call_source(name, data)
    return None if is_table(data) else data


def call_source(name: str, function: Callable[..., Any]) -> Any:
    """Return what the user's function returns.

    Raises:
        DataError: if it needs arguments, or fails.
    """
    try:
        inspect.signature(function).bind()
    except TypeError as error:
        raise DataError(
            f"{name!r} needs arguments ({error}); a function without arguments is expected, which returns all data"
        ) from None
    try:
        return function()
    except ParamserverError:
        raise
    except Exception as error:
        raise DataError(f"{name!r} raised {describe_error(error)}") from error


def is_table(data: Any) -> bool:
    """Return whether data has columns. A pair of arrays has none."""
    if isinstance(data, tuple):
        return len(data) == 3 or any(map(_has_columns, data[:1]))
    return isinstance(data, Mapping | np.ndarray) or _has_columns(data)


def _has_columns(data: Any) -> bool:
    is_records = isinstance(data, Sequence) and len(data) > 0 and isinstance(data[0], Mapping)
    return is_records or any(
        hasattr(data, name) for name in ("iloc", "get_columns", "collect_schema", "__arrow_c_stream__", "tocsr")
    )


def tree_map(function: Callable[[Any], Any], tree: Any) -> Any:
    """Apply a function to each tensor or array of a tree, and return the results as a tree of the same structure."""
    if hasattr(tree, "dtype") and hasattr(tree, "shape"):
        return function(tree)
    if isinstance(tree, Mapping):
        return {name: tree_map(function, each) for name, each in tree.items()}
    if isinstance(tree, tuple | list):
        mapped = [tree_map(function, each) for each in tree]
        return type(tree)(*mapped) if hasattr(tree, "_fields") else type(tree)(mapped)
    return tree


def tree_leaves(tree: Any) -> list[Any]:
    """Return the tensors or arrays of a tree."""
    leaves: list[Any] = []
    tree_map(leaves.append, tree)
    return leaves


def rows_in(tree: Any) -> int:
    """Return the number of rows of all arrays of a tree; 0 if they differ, or if there are no rows."""
    sizes = {len(each) if each.ndim else 0 for each in tree_leaves(tree)}
    return sizes.pop() if len(sizes) == 1 else 0
