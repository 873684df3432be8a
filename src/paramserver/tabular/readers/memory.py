"""Data in memory as a source: arrays, sparse matrices, tables, dicts of columns and records."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from paramserver.models.loading.error_text import safe_error_text
from paramserver.tabular.columns.cells import from_numpy, kind_of, to_floats
from paramserver.tabular.columns.column_roles import (
    UNNAMED_LABEL_PREFIX,
    ColumnChoice,
    Columns,
    TrainingColumns,
    check_no_given_names,
    clean_names,
)
from paramserver.tabular.columns.column_types import ColumnConverter
from paramserver.tabular.columns.reader import TableReader, record_label_kind
from paramserver.tabular.readers.npy_folder import save
from paramserver.tabular.source import Source, check_has_rows, row_locator
from paramserver.tabular.sparse import as_csr
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError

#: The types that Arrow stores as numpy does, and booleans.
PLAIN_TYPES = frozenset(map(np.dtype, "?bhilBHILfd"))


def open_table(origin: str, data: Any, **choice: Any) -> Source:
    """Return data in memory as a source.

    Args:
        origin: what error messages call the data.
        data: a pair (x, y), a triple (x, y, weights of the rows), or one table with the label in a column. Each is an
            array, a list, a table or a column of pandas, polars, pyarrow or another library with
            `__arrow_c_stream__`, a dict of columns, or a list of records. x can also be a scipy matrix. The index of a
            pandas table is not used.
        choice: the fields of `ColumnChoice`.

    Raises:
        DataError: if the data are malformed.
    """
    return as_source(origin, data, ColumnChoice(**choice))


def write_table(folder: Path, table: Source) -> str:
    """Write a table to a folder of files that workers memory-map, and return the `data.source` of a job.

    The files hold the chosen columns only, so the job needs no key that names columns.
    """
    save(folder, [table.read_all()], lambda _: table)
    return str(folder)


def as_source(origin: str, data: Any, choice: ColumnChoice) -> Source:
    """Return data in memory as a source, see `open_table`."""
    check_no_given_names(origin, choice)
    x, y, weights = (*data, None)[:3] if isinstance(data, tuple) and len(data) in (2, 3) else (data, None, None)
    of_x = choice
    if y is not None:
        known = None if choice.known is None else replace(choice.known, label="")
        of_x = replace(choice, label="", has_label=False, known=known)
    names, columns = columns_of(x)
    source = _from_columns(origin, names, columns, of_x) if columns else _from_array(origin, x, of_x)
    if y is not None and choice.has_label:
        _add_labels(origin, source, y, choice.known)
    if weights is not None:
        source.set_weights(as_array(origin, weights))
    return source


def _from_columns(origin: str, header: Sequence[str], columns: Sequence[Any], choice: ColumnChoice) -> Source:
    if len({len(column) for column in columns}) > 1:
        raise DataError(f"{origin}: the columns have different numbers of rows")
    names = clean_names(header) or [*map(str, range(len(columns)))]
    reader = TableReader(Columns(origin, names, choice, has_header=bool(header)), row_locator(origin))
    cells = {name: arrow_array(f"{origin}, column {name!r}", columns[names.index(name)]) for name in reader.names}
    return reader.source(reader.read(cells))


def _from_array(origin: str, x: Any, choice: ColumnChoice) -> Source:
    kind = type(x).__name__
    is_sparse = hasattr(x, "tocsr")
    if is_sparse:
        x = as_csr(x)
    elif isinstance(x, np.ma.MaskedArray):
        x = np.ma.filled(x.astype(np.float64), np.nan)
    else:
        x = as_array(origin, x)
    check_has_rows(origin, x)
    if not x.shape or (choice.has_label and (is_sparse or x.ndim != 2)):
        description = f"{kind} of shape {x.shape}" if x.shape else kind
        raise DataError(f"{origin}: {description} found; a pair (features, labels) or a DataFrame is expected")
    needs_table = choice.hash or choice.categories or (choice.known is not None and choice.known.kinds)
    if x.ndim == 2 and not is_sparse and (needs_table or x.dtype.kind == "O"):
        return _from_columns(origin, (), [*x.T], choice)
    y: NDArray[Any] = np.zeros(x.shape[0])
    label = ""
    weights = None
    layout = pb.ColumnLayout()
    has_more = choice.known is not None and x.ndim == 2 and x.shape[1] != choice.known.features
    if (
        x.ndim == 2
        and not is_sparse
        and (choice.has_label or choice.features or choice.ignore or choice.weight or has_more)
    ):
        columns = Columns(origin, [*map(str, range(x.shape[1]))], choice, has_header=False)
        roles = columns.roles()
        layout = columns.layout(roles)
        features = tuple(map(int, roles.features))
        if roles.label is not None:
            y = x[:, int(roles.label)]
            label = f"{UNNAMED_LABEL_PREFIX}{roles.label}"
        weights = None if roles.weight is None else x[:, int(roles.weight)]
        # A slice is a view, so a memory-mapped file is not copied.
        is_range = features == tuple(range(features[0], features[-1] + 1))
        x = x[:, slice(features[0], features[-1] + 1) if is_range else [*features]]
    source = Source(origin, x, y, (), label, weights=weights, allow_missing=choice.allow_missing)
    source.layout = layout
    return source


def _add_labels(origin: str, source: Source, y: Any, known: TrainingColumns | None) -> None:
    """Add labels that are given separately from the features."""
    names, columns = columns_of(y)
    name = names[0] if len(names) == 1 else str(getattr(y, "name", None) or "")
    if columns:
        several = [to_floats(arrow_array(origin, each)) for each in columns if len(columns) > 1]
        y = np.column_stack(several) if several else columns[0]
    array = as_array(origin, y)
    is_column = len(columns) == 1 or array.shape[1:] == (1,)
    if array.shape[1:] == (1,):
        y = np.asanyarray(y)[:, 0]
        array = array[:, 0]
    if array.ndim > 1:
        source.set_labels(array, name)
        return
    column = ColumnConverter(origin, "y", "category" if known is not None and known.has_text_label else None)
    is_plain = array.dtype.kind in "biuf" and not isinstance(y, np.ma.MaskedArray)
    source.set_labels(column.read_labels(arrow_array(origin, array if is_plain else y), source.place), name)
    source.label_is_column = is_column
    record_label_kind(source, column)


def arrow_array(origin: str, values: Any) -> Any:
    """Return a column as an Arrow array. A column of several types becomes text.

    Raises:
        DataError: if it cannot be read.
    """
    if isinstance(values, pa.Array | pa.ChunkedArray):
        return values
    if hasattr(values, "__arrow_c_stream__") and not hasattr(values, "iloc"):
        return pa.chunked_array(values)
    if isinstance(values, np.ma.MaskedArray):
        return pa.array(values.data, mask=np.ma.getmaskarray(values))
    if type(values) is np.ndarray and values.ndim == 1 and values.dtype in PLAIN_TYPES:
        return from_numpy(values)
    if str(getattr(values, "dtype", "")).startswith("period["):
        # A pandas period counts as the date on which it starts.
        values = getattr(values, "dt", values).to_timestamp()
    try:
        array = pa.array(values, from_pandas=True)
        if not pa.types.is_dictionary(array.type) or kind_of(array.type.value_type) is not None:
            return array
        # The categories of pandas.cut are pairs of numbers.
        values = np.asarray(values.astype(str).where(values.notna(), None))
        return pa.array(values, pa.string())
    except (pa.ArrowInvalid, pa.ArrowTypeError, pa.ArrowNotImplementedError, OverflowError) as error:
        if isinstance(values, Iterable) and any(isinstance(value, list | dict | set) for value in values):
            raise DataError(
                f"{origin}: holds lists, but a cell must be one number, date or text: give each element a column of "
                "its own, see docs/data.md#lists-vectors-and-uuids"
            ) from None
        # Whole numbers beyond int64, such as hashes, keep all their digits as text.
        if not isinstance(error, OverflowError) and as_array(origin, values).dtype.kind not in "OUST":
            raise DataError(f"{origin}: cannot be read: {safe_error_text(error)}") from None
        return pa.array([None if _is_missing(value) else str(value) for value in values], pa.string())


def as_array(origin: str, values: Any) -> NDArray[Any]:
    """Return values as an array.

    Raises:
        DataError: if rows have different lengths.
    """
    try:
        array = np.asarray(values)
        return array.astype(np.float64) if array.dtype == np.longdouble else array
    except ValueError as error:
        raise DataError(f"{origin}: the data cannot be converted to an array: {safe_error_text(error)}") from None


def columns_of(data: Any) -> tuple[list[str], list[Any]]:
    """Return the names and the columns of a table; two empty lists if it is something else."""
    if hasattr(data, "collect_schema") and hasattr(data, "collect"):
        # A lazy polars query.
        data = data.collect()
    if hasattr(data, "iloc") and hasattr(data, "columns"):
        return [*map(str, data.columns)], [data.iloc[:, index] for index in range(data.shape[1])]
    if hasattr(data, "get_columns"):
        return [*data.columns], data.get_columns()
    if hasattr(data, "columns") and hasattr(data, "__arrow_c_stream__"):
        table = pa.table(data)
        return table.column_names, table.columns
    if isinstance(data, Sequence) and len(data) and all(isinstance(row, Mapping) for row in data):
        data = {name: [row.get(name) for row in data] for name in dict.fromkeys(name for row in data for name in row)}
    if isinstance(data, Mapping):
        return [*map(str, data)], [*data.values()]
    return [], []


def _is_missing(value: Any) -> bool:
    # pandas.NA cannot be compared.
    return value is None or type(value).__name__ in ("NAType", "NaTType") or value != value
