"""Reads columns with their values unchanged, so that they can be written next to predictions."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence, Sized
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from paramserver.models.loading.access import Access
from paramserver.tabular.columns.cells import from_numpy, is_text, to_plain_array
from paramserver.tabular.columns.column_roles import UNNAMED_LABEL_PREFIX, ColumnChoice, Columns, clean_names
from paramserver.tabular.readers.formats import DataReader
from paramserver.tabular.readers.memory import arrow_array, columns_of
from paramserver.tabular.readers.tables.column_table import ColumnTable, TableFile
from paramserver.tabular.readers.tables.partitions import partition_column
from paramserver.wire.errors import DataError

#: What messages call a table in memory.
_IN_MEMORY = "the data"


class CopiedColumns(NamedTuple):
    """Some columns of a table."""

    schema: Any
    #: All rows in order, as Arrow tables that have `schema`. Files are read only as these are needed.
    blocks: Iterator[Any]
    #: The table to predict from. It holds the result of a lazy query, whose order may differ if it runs again.
    data: Any


def open_copied_columns(data: Any, wanted: Sequence[str], choice: Mapping[str, Any]) -> CopiedColumns:
    """Find columns by name or number. This reads the header of every file, but no rows.

    Args:
        data: a table in memory, or the name of a file, folder, pattern or URL.
        wanted: the columns.
        choice: the fields of the `ColumnChoice` for the predictions, which decide whether a csv file has a header.

    Raises:
        DataError: if the data has no named columns, a column is missing, or its types in two files are incompatible.
    """
    if not isinstance(data, str | Path):
        return _from_memory(data, wanted)
    table = DataReader(str(data), "", Access.unrestricted(), **choice).column_table
    if table is None:
        raise _no_columns_error(str(data))
    first = table.first
    index = [*first.index, *first.range_indexes]
    names = _find_columns(table.name, [*first.names, *first.range_indexes], index, wanted)
    headings = names if first.has_header else [f"{UNNAMED_LABEL_PREFIX}{name}" for name in names]
    schema = pa.schema(zip(headings, _types_in_files(table, names), strict=True))
    return CopiedColumns(schema, _read_files(table, names, schema), data)


def _no_columns_error(origin: str) -> DataError:
    return DataError(
        f"{origin}: `copy` needs named columns, as in a csv, Parquet or Feather file or a DataFrame. Leave it out: the "
        "predictions are in the order of the rows"
    )


def _find_columns(origin: str, names: Sequence[str], index: Collection[str], wanted: Sequence[str]) -> list[str]:
    """Return the names of the wanted columns. As for the label, numbers do not count the index of a pandas table."""
    # Columns that are asked for by name must not be left out, even if they are an index.
    chosen = [
        Columns(origin, names, ColumnChoice(features=[each]), index).find("copy", each) for each in clean_names(wanted)
    ]
    for name in chosen:
        if names.count(name) > 1:
            raise DataError(f"{origin}: {names.count(name)} columns have the name {name!r}: rename one to copy it")
    return [*dict.fromkeys(chosen)]


def _from_memory(data: Any, wanted: Sequence[str]) -> CopiedColumns:
    header, columns = columns_of(data)
    if not columns:
        raise _no_columns_error(_IN_MEMORY)
    if not all(isinstance(column, Sized) for column in columns) or len({*map(len, columns)}) > 1:
        raise DataError(f"{_IN_MEMORY}: every column must be a list or an array, with one value for each row")
    names = clean_names(header)
    index = {}
    if hasattr(data, "iloc"):
        for level, name in enumerate(data.index.names):
            if name is not None and str(name) not in names:
                index[str(name)] = data.index.get_level_values(level)
    elif len({*header}) == len(header):
        data = dict(zip(header, columns, strict=True))
    column_of = dict(zip(names, columns, strict=True)) | index
    chosen = _find_columns(_IN_MEMORY, [*names, *index], index, wanted)
    table = pa.table(
        {name: _writable(arrow_array(f"{_IN_MEMORY}, column {name!r}", column_of[name])) for name in chosen}
    )
    return CopiedColumns(table.schema, iter([table]), data)


def _writable(cells: Any) -> Any:
    """Replace the string type of polars, which older versions of pyarrow cannot write."""
    if pa.types.is_string_view(_value_type(cells.type)):
        return to_plain_array(cells).cast(pa.large_string())
    return cells


def _value_type(type_: Any) -> Any:
    return type_.value_type if pa.types.is_dictionary(type_) else type_


def _types_in_files(table: ColumnTable, names: Sequence[str]) -> list[Any]:
    """Return a type for each column that holds its values in all files."""
    #: For each column, its types, each with the first file that has it.
    examples: dict[str, dict[Any, str]] = {name: {} for name in names}
    for opened in map(table.open_file, table.files):
        if opened.is_empty:
            continue
        for name in names:
            type_ = _type_in_file(table, opened, name)
            if not pa.types.is_null(type_):
                examples[name].setdefault(_writable(pa.nulls(0, type_)).type, opened.file.relative_path)
    return [_common_type(table.name, name, examples[name]) for name in names]


def _type_in_file(table: ColumnTable, opened: TableFile, name: str) -> Any:
    if name in opened.partitions:
        return partition_column(opened.partitions[name], name in table.text_partitions, 0).type
    if name in opened.names:
        return opened.type_of(name)
    # A program that filters rows may leave pandas' description of the index as it was.
    if name in opened.range_indexes and len(opened.range_indexes[name]) == opened.count_rows():
        return pa.int64()
    raise DataError(
        f"{opened.file}: column {name!r} for `copy` is missing, which {table.first.file} has. Correct or remove the "
        "file"
    )


def _common_type(origin: str, name: str, examples: Mapping[Any, str]) -> Any:
    """Return a type that holds all values of these types. Each type is paired with a file that uses it."""
    if len(examples) <= 1:
        return next(iter(examples), pa.null())
    types = {*map(_value_type, examples)}
    if len(types) == 1:
        return types.pop()
    if all(map(is_text, types)):
        return pa.large_string()
    if all(map(pa.types.is_floating, types)):
        return pa.float64()
    if all(map(pa.types.is_unsigned_integer, types)):
        return pa.uint64()
    if all(map(pa.types.is_integer, types)) and pa.uint64() not in types:
        return pa.int64()
    described = " and ".join(f"{type_} in {file}" for type_, file in examples.items())
    raise DataError(
        f"{origin}: column {name!r} cannot be copied without changing its values, because it holds {described}. Give "
        "it the same type in all files, or predict these files separately"
    )


def _read_files(table: ColumnTable, names: Sequence[str], schema: Any) -> Iterator[Any]:
    for opened in map(table.open_file, table.files):
        read = [name for name in names if name in opened.names]
        if opened.partitions.keys() >= {*read}:
            # Only a column that is stored in the file shows how many rows there are.
            read += opened.names[:1]
        start = 0
        for cells in table.cells_of(opened, read):
            stop = start + len(cells[read[0]])
            for name, values in opened.range_indexes.items():
                part = values[start:stop]
                cells[name] = from_numpy(np.arange(part.start, part.stop, part.step, dtype=np.int64))
            columns = [_as_type(cells[name], type_) for name, type_ in zip(names, schema.types, strict=True)]
            yield pa.table(columns, schema=schema)
            start = stop


def _as_type(cells: Any, type_: Any) -> Any:
    if cells.type == type_:
        return cells
    if pa.types.is_null(cells.type):
        return pa.nulls(len(cells), type_)
    return to_plain_array(cells).cast(type_)
