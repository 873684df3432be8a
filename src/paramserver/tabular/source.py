"""The data that every reader returns: arrays of features, labels and weights, with a description of their columns."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.models.loading.error_text import safe_repr
from paramserver.tabular.columns.cells import Kind
from paramserver.tabular.columns.column_roles import TrainingColumns
from paramserver.tabular.selection import Selection
from paramserver.tabular.sparse import Features, row_range
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError

#: The advice for rows without a label.
MISSING_LABEL_ADVICE = 'Remove the rows without a label, or set missing="mean", which leaves out only these rows'
#: The attributes of a source that describe its columns.
COLUMN_ATTRIBUTES = (
    "columns",
    "label",
    "notes",
    "shape",
    "categories",
    "whole",
    "dates",
    "label_categories",
    "label_type",
    "label_is_column",
)


class EmptyCell(DataError):
    """A value is missing. `cell` names its row and column."""

    def __init__(self, cell: str, advice: str) -> None:
        super().__init__(cell, advice)
        self.cell = cell
        self._advice = advice

    def __str__(self) -> str:
        return f"{self.cell} is empty (NaN). {self._advice}"


class Rows(NamedTuple):
    """Some rows: x (n, features), y (n,) or (n, labels), and the weight of each row, if it has one."""

    x: Features
    y: NDArray[Any]
    weights: NDArray[Any] | None = None


class SelectedRows(NamedTuple):
    """Like `Rows`, but the features stay where they are, for example in a memory-mapped file."""

    x: Selection
    y: NDArray[Any]
    weights: NDArray[Any] | None = None

    def only(self, rows: NDArray[np.int64]) -> SelectedRows:
        """Return these ascending rows."""
        if len(rows) == len(self.y):
            return self
        return SelectedRows(self.x.only(rows), self.y[rows], None if self.weights is None else self.weights[rows])


def row_locator(name: str) -> Callable[[int], str]:
    """Return a function that describes a row's location in a source, for error messages."""
    return lambda row: f"{name}: row {row}, counted from 0"


class Source:
    """A table of examples. Its arrays may be memory-mapped, so their values are checked only when rows are read.

    Args:
        name: the source, for error messages.
        x: the features, dense or csr. Extra axes are flattened.
        y: the labels.
        columns: names of the features.
        label: name of the label.
        weights: the weights of the rows.
        allow_missing: whether rows may have missing values, which are NaN.
        place: returns where a row is, for error messages.

    Raises:
        DataError: if `x` and `y` are not numeric, or have different numbers of rows.
    """

    #: Number of examples, at least 1.
    rows: int
    #: Number of features, at least 1.
    features: int
    #: Names of the features, in order. Empty if the source has none. An svmlight file has only the index
    #: of its first feature here.
    columns: tuple[str, ...] = ()
    #: Name of the label, such as "species" or "column 4". Empty if it has none.
    label: str = ""
    #: Assumptions that the user should check, each a whole sentence.
    notes: tuple[str, ...] = ()
    #: The shape of one example, such as (28, 28) for images; empty if it is (features,). `read` returns flat examples.
    shape: tuple[int, ...] = ()
    #: The categories of each text column, by column number in x. x holds codes, which are indices into this list.
    categories: Mapping[int, Sequence[str]] = MappingProxyType({})
    #: Where the columns were in the table.
    layout: pb.ColumnLayout
    #: The columns in `data.hash` that hold whole numbers.
    whole: Sequence[int] = ()
    #: The features that hold dates, as days since 1970.
    dates: Sequence[int] = ()
    #: The categories of the label; None if it is not text.
    label_categories: Sequence[str] | None = None
    #: The type of numeric labels: "bool", "integer" or "float".
    label_type: str = "float"
    #: Whether the labels were given with the shape (rows, 1). `read` returns them with the shape (rows,).
    label_is_column: bool
    #: Returns where a row is, for error messages.
    place: Callable[[int], str]

    def __init__(
        self,
        name: str,
        x: Features,
        y: NDArray[Any],
        columns: Sequence[str] = (),
        label: str = "",
        *,
        weights: NDArray[Any] | None = None,
        allow_missing: bool = False,
        place: Callable[[int], str] | None = None,
    ) -> None:
        self.place = place or row_locator(name)
        self.layout = pb.ColumnLayout()
        self._name = name
        self._allow_missing = allow_missing
        check_has_rows(name, x)
        _check_array(name, "x", x, "(rows, features)", x.ndim > 1 and 0 not in x.shape)
        self.rows = x.shape[0]
        self.shape = x.shape[1:] if len(x.shape) > 2 else ()
        self._x = x.reshape(self.rows, -1) if self.shape else x
        self.features = self._x.shape[1]
        self.columns = tuple(columns)
        self.set_labels(y, label)
        self._weights: NDArray[Any] | None = None
        if weights is not None:
            self.set_weights(weights)

    def set_labels(self, y: NDArray[Any], label: str = "") -> None:
        """Replace the labels."""
        self.label = label
        self.label_is_column = y.shape[1:] == (1,)
        self._y = y[:, 0] if self.label_is_column else y
        _check_array(self._name, "y", y, "(rows,) or (rows, labels)", y.ndim in (1, 2) and y.size > 0)
        if len(y) != self.rows:
            raise DataError(f"{self._name}: x has {self.rows} rows but there are {len(y)} labels")
        self.label_type = {"b": "bool", "f": "float"}.get(y.dtype.kind, "integer")

    def set_weights(self, weights: NDArray[Any]) -> None:
        """Replace the weights of the rows."""
        _check_array(self._name, "the weights", weights, f"({self.rows},)", weights.shape == (self.rows,))
        if wrong := np.flatnonzero(~(np.isfinite(weights) & (weights >= 0))).tolist():
            value = safe_repr(weights[wrong[0]].item())
            raise DataError(f"{self.place(wrong[0])}: the weight is {value}; 0 or a positive number is expected")
        self._weights = weights

    def describe_column(self, column: int | None) -> str:
        """Return how error messages refer to a feature, or to the label if `column` is None."""
        if column is None:
            return f"the label {self.label!r}" if self.label else "the label"
        has_names = self.features == len(self.columns)
        return f"feature {self.columns[column]!r}" if has_names else f"feature {column}"

    @property
    def known(self) -> TrainingColumns:
        """The columns that test data and new rows must match, if this is the training data."""
        kinds: dict[int, Kind] = dict.fromkeys(self.dates, "date")
        kinds |= dict.fromkeys(self.coded_columns, "category")
        has_text_label = self.label_categories is not None
        return TrainingColumns(self.columns, self.label, kinds, has_text_label, self.features, self.layout)

    @property
    def is_hashed(self) -> bool:
        """Whether the text columns of x hold keys instead of codes. Only their first categories are then listed."""
        return bool(self.layout.hashed)

    @property
    def coded_columns(self) -> Mapping[int, Sequence[str]]:
        """The `categories` of the columns that hold codes."""
        return {} if self.is_hashed else self.categories

    def read(self, start: int, stop: int) -> tuple[Features, NDArray[Any]]:
        """Return views of x (stop − start, features) and y (stop − start,) of these rows.

        Raises:
            DataError: if a value is infinite, or missing without `allow_missing`.
        """
        x, y = row_range(self._x, start, stop), self._y[start:stop]
        for part, block in Selection(x).blocks():
            self._check_finite(block, y[part], range(start, stop)[part])
        return x, y

    def read_all(self) -> Rows:
        """Return all rows with their weights, checked as in `read`."""
        return Rows(*self.read(0, self.rows), self._weights)

    def select(self, rows: NDArray[np.int64] | None = None) -> SelectedRows:
        """Return these ascending rows, or all, without copying their features, checked as in `read`."""
        selected = SelectedRows(Selection(self._x), self._y, self._weights)
        if rows is not None:
            selected = selected.only(rows)
        row_numbers = range(self.rows) if rows is None else rows
        for part, block in selected.x.scan():
            self._check_finite(block, selected.y[part], row_numbers[part])
        return selected

    @property
    def unchecked(self) -> Rows:
        """All rows. Their values may be infinite or missing."""
        return Rows(self._x, self._y, self._weights)

    @property
    def arrays(self) -> tuple[NDArray[Any], NDArray[Any]] | None:
        """Features and labels in their own types and shapes; None with sparse data, categories or weights."""
        if not isinstance(self._x, np.ndarray) or self.categories or self.label_categories or self._weights is not None:
            return None
        x = self._x.reshape(self.rows, *self.shape) if self.shape else self._x
        return x, self._y[:, None] if self.label_is_column else self._y

    def _check_finite(self, x: Features, y: NDArray[Any], rows: range | NDArray[np.int64]) -> None:
        """Refuse infinite values, and missing values unless they are allowed. `rows` are the numbers of the rows."""
        parts: tuple[Features, ...] = y, x
        for part in parts:
            is_dense = isinstance(part, np.ndarray)
            values: NDArray[Any] = part if is_dense else part.data
            is_bad = np.isinf(values) if self._allow_missing else ~np.isfinite(values)
            if not is_bad.any():
                continue
            index: tuple[Any, ...] = np.unravel_index(is_bad.argmax(), is_bad.shape)
            row = index[0]
            column = None if part is y else index[-1]
            if not is_dense:
                entry = index[0]
                row = int(np.searchsorted(part.indptr, entry, side="right")) - 1
                column = int(part.indices[entry])
            cell = f"{self.place(int(rows[row]))}: {self.describe_column(column)}"
            if np.isinf(values[index]):
                raise DataError(
                    f"{cell} is infinite, but a finite number is expected. Leave out such rows; numpy.isinf finds them"
                )
            if column is None:
                raise EmptyCell(cell, MISSING_LABEL_ADVICE)
            raise EmptyCell(
                cell,
                'Set missing="mean" to fill such cells, or missing="drop" to leave out their rows. If most cells of '
                "the column are empty, name it in `ignore`",
            )


class SharedSource(NamedTuple):
    """Rows that `sharers` consecutive shards divide among themselves, and the position of one shard among them."""

    source: Source
    position: int
    sharers: int


def check_has_rows(name: str, x: Features) -> None:
    """Refuse an array without rows."""
    if x.shape[:1] == (0,):
        raise DataError(f"{name}: there are no rows; at least one is expected. Check the filter or query that made it")


def _check_array(name: str, role: str, array: Features, shape: str, has_shape: bool) -> None:
    if array.dtype.kind not in "biuf":
        raise DataError(f"{name}: {role}: {array.dtype} found; real numbers are expected, or a DataFrame")
    if not has_shape:
        hint = "; in numpy, x.reshape(-1, 1) makes a single feature" if role == "x" else ""
        raise DataError(f"{name}: {role}: shape {array.shape} found; {shape} is expected{hint}")
