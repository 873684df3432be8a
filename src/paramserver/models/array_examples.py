"""Examples for JAX functions: arrays, or pairs and dicts of arrays, with their original dtypes and shapes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from paramserver.models.examples import Examples, rows_in, tree_leaves, tree_map
from paramserver.wire.errors import DataError
from paramserver.wire.statistics.labels import unseen_classes_text


class ArrayExamples(Examples):
    """Inputs and targets with one row for each example.

    Args:
        x: the inputs, a tree of arrays.
        y: the targets, a tree of arrays; None for new data.
        names: the names of the classes, if text targets were replaced with class numbers.
    """

    def __init__(self, x: Any, y: Any = None, names: Sequence[str] = ()) -> None:
        self._x = x
        self._y = y
        self.names = names

    def __len__(self) -> int:
        return rows_in(self._x)

    def read(self, rows: NDArray[np.int64]) -> tuple[Any, Any]:
        """Return the inputs and the targets of these examples."""
        return tree_map(lambda each: each[rows], self._x), tree_map(lambda each: each[rows], self._y)

    def only(self, rows: NDArray[np.int64]) -> Self:
        """Return some of the examples."""
        return type(self)(*self.read(rows), self.names)

    @property
    def label_type(self) -> str:
        """The type of the targets, "whole" or "float", judged by their dtype."""
        is_whole = isinstance(self._y, np.ndarray) and self._y.dtype.kind in "biu"
        return "whole" if is_whole else "float"


def array_examples(data: Any, has_targets: bool = True, names: Sequence[str] = ()) -> ArrayExamples:
    """Return a pair (X, y) of arrays, or of pairs and dicts of arrays, as examples.

    Text labels in y are numbered by their position in `names`, or else in alphabetical order.

    Raises:
        DataError: if the data are something else.
    """
    if isinstance(data, ArrayExamples):
        return data
    if has_targets and (not isinstance(data, tuple | list) or len(data) != 2):
        raise DataError(f"the data are of type {type(data).__name__}; a pair (X, y) of arrays is expected")
    return ArrayExamples(*inputs_and_targets(data, has_targets, names, as_array))


def inputs_and_targets(
    data: Any, has_targets: bool, names: Sequence[str], as_leaf: Callable[[Any], Any]
) -> tuple[Any, Any, Sequence[str]]:
    """Return inputs and targets as trees with the same number of rows, and the names of the classes."""
    x, y = data if has_targets else (data, None)
    if y is not None:
        y = as_tree(y, as_leaf)
        if isinstance(y, np.ndarray) and y.dtype.kind in "US":
            names = names or np.unique(y).tolist()
            y = class_numbers_of(y, names)
    x = as_tree(x, as_leaf, rows_in(y))
    if not rows_in((x, y)):
        sizes = ", ".join(str(len(each) if each.ndim else 0) for each in tree_leaves((x, y)))
        raise DataError(f"the parts of the data have {sizes} rows; the same number is expected, above 0")
    return x, y, names


def as_tree(data: Any, as_leaf: Callable[[Any], Any], rows: int = 0) -> Any:
    """Return data as a tree of arrays. A list with an item for each of the `rows` is one array."""
    if isinstance(data, Mapping):
        return {name: as_tree(each, as_leaf) for name, each in data.items()}
    if isinstance(data, tuple) or (isinstance(data, list) and data and hasattr(data[0], "shape") and len(data) != rows):
        return tuple(as_tree(each, as_leaf) for each in data)
    return as_leaf(data)


def as_array(values: Any) -> NDArray[Any]:
    """Return values as an array, keeping their dtype.

    Raises:
        DataError: if they are neither numbers nor text.
    """
    array = np.asarray(values)
    # Infer the actual dtype of object arrays, which pandas uses for text and nullable integers.
    array = np.array(array.tolist()) if array.dtype == object else array
    if array.dtype.kind not in "biufUS" and array.dtype.name != "bfloat16":
        raise DataError(f"the data have the type {array.dtype}; numbers are expected")
    return array


def class_numbers_of(y: NDArray[Any], names: Sequence[str]) -> NDArray[np.int64]:
    """Return the class number of each text label.

    Raises:
        DataError: if a label is not among the names.
    """
    known = np.asarray(names)
    indices = np.minimum(np.searchsorted(known, y), len(known) - 1)
    unseen = known[indices] != y
    if unseen.any():
        classes = ", ".join(map(repr, names[:10]))
        raise DataError(unseen_classes_text(classes, int(unseen.sum()), unseen.size, repr(str(y[unseen][0]))))
    return indices.astype(np.int64)
