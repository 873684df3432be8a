"""Writes predictions as csv or Parquet, block by block, next to columns that are copied from their rows."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, TextIO

import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import parquet

from paramserver.models.files.locations import belongs_to_data
from paramserver.models.loading.access import Access
from paramserver.system.new_files import atomically
from paramserver.tabular.columns.cells import kind_of, to_plain_array
from paramserver.tabular.readers.copied_columns import CopiedColumns
from paramserver.wire.errors import DataError, ModelError, RequestError

_PARQUET_SUFFIXES = ".parquet", ".pq"
#: The suffixes of formats that are not written. A file with any other name gets csv text.
_REFUSED_SUFFIXES = """.feather .arrow .ipc .orc .avro .json .jsonl .ndjson .xml .html .npy .npz .safetensors .pt .pkl
    .pickle .h5 .hdf5 .mat .svm .svmlight .libsvm .xls .xlsx .ods .db .sqlite .duckdb .gz .bz2 .xz .zst .lz4 .snappy
    .zip .tar .tgz .7z"""
#: Rows are collected until they take this much memory, and are then written as one row group of a Parquet file.
ROW_GROUP_BYTES = 1 << 25


class Predictions(NamedTuple):
    """The predictions for all rows of a table, which are computed as they are needed."""

    #: Arrays with one entry for each row.
    blocks: Iterator[NDArray[Any]]
    #: The name of the label; empty if it has none.
    label: str
    #: The labels of the classes, if they are known. None unless the blocks hold probabilities.
    classes: Sequence[Any] | None


class _Block(NamedTuple):
    #: An Arrow table with the same rows as `values`; None if no columns are copied.
    copied: Any
    #: Shape (rows, values of a prediction).
    values: NDArray[Any]


def check_destination(out: Path, data: Any) -> None:
    """Check that predictions for this data may be written to a file.

    Raises:
        RequestError: if its suffix is unsupported, or it would overwrite or become part of the input.
    """
    if out.suffix.lower() in _REFUSED_SUFFIXES.split():
        raise RequestError(
            f"{out}: predictions cannot be written as {out.suffix}. Choose a name that ends in .csv, .tsv or .parquet"
        )
    if isinstance(data, str | Path) and belongs_to_data(out, str(data), Access.unrestricted()):
        raise RequestError(
            f"{out}: the predictions would replace the data in {data}, or become a part of it. Write them elsewhere"
        )


def write_predictions(predictions: Predictions, copied: CopiedColumns | None, out: Path | TextIO) -> int:
    """Write predictions, and return the number of rows. A file is replaced only once the new one is complete.

    Raises:
        DataError: if the data has no rows, or the copied columns do not have one for each prediction.
        RequestError: if the file cannot be written, or its format cannot hold a copied column.
    """
    is_parquet = isinstance(out, Path) and out.suffix.lower() in _PARQUET_SUFFIXES
    fields = [] if copied is None else [*copied.schema]
    if not is_parquet:
        _check_csv_types(fields)
    blocks = _joined(_as_matrices(predictions.blocks), copied)
    # Most mistakes show in the first block, so predict it before anything is written.
    first = next(blocks, None)
    if first is None:
        raise DataError("the data has no rows, so there is nothing to predict")
    blocks = chain([first], blocks)
    header = _header(predictions, first.values.shape[1], [field.name for field in fields])
    if not isinstance(out, Path):
        needs_header = copied is not None or predictions.classes is not None
        return _write_csv(out, header if needs_header else None, blocks, lineterminator="\n")
    try:
        with atomically(out) as file:
            if is_parquet:
                return _write_parquet(file, header, blocks)
            with io.TextIOWrapper(file, encoding="utf-8", newline="") as text:
                return _write_csv(text, header, blocks, delimiter="\t" if out.suffix.lower() == ".tsv" else ",")
    except OSError as error:
        raise RequestError(f"{out}: cannot be written: {error.strerror or error}") from None


def _header(predictions: Predictions, width: int, copied: Sequence[str]) -> list[str]:
    """Return the names of all columns. Those of the predictions get a prefix if a copied column has one of them."""
    classes = predictions.classes
    label = predictions.label or "prediction"
    if classes is None:
        names = [label] if width == 1 else [f"{label}_{number}" for number in range(width)]
    else:
        names = [*map(str, classes if len(classes) == width else range(width))]
    prefix = "predicted_" if classes is None else "probability_"
    # Spark and SQL ignore the case of names.
    taken = {name.casefold() for name in copied}
    while any(name.casefold() in taken for name in names):
        names = [prefix + name for name in names]
    return [*copied, *names]


def _as_matrices(blocks: Iterable[NDArray[Any]]) -> Iterator[NDArray[Any]]:
    """Give each value of a prediction its own column."""
    width = None
    for block in filter(len, blocks):
        values = block.reshape(len(block), -1)
        if width not in (None, values.shape[1]):
            raise ModelError(f"the model predicts {width} values for some rows, and {values.shape[1]} for others")
        width = values.shape[1]
        yield values


def _joined(blocks: Iterator[NDArray[Any]], copied: CopiedColumns | None) -> Iterator[_Block]:
    """Yield the predictions with their copied rows. The two are read in blocks of different sizes."""
    if copied is None:
        yield from (_Block(None, values) for values in blocks)
        return
    waiting = copied.schema.empty_table()
    for values in blocks:
        while waiting.num_rows < len(values):
            table = next(copied.blocks, None)
            if table is None:
                raise _row_count_error("fewer")
            waiting = pa.concat_tables([waiting, table])
        yield _Block(waiting.slice(0, len(values)), values)
        waiting = waiting.slice(len(values))
    if waiting.num_rows or next(copied.blocks, None) is not None:
        raise _row_count_error("more")


def _row_count_error(comparison: str) -> DataError:
    return DataError(
        f"the columns in `copy` have {comparison} rows than there are predictions, so they cannot be joined. Check "
        "that the data does not change while it is read"
    )


def _check_csv_types(fields: Iterable[Any]) -> None:
    for field in fields:
        type_ = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
        # As text, a duration would lose its unit.
        if (kind_of(type_) is None and not _is_uuid(type_)) or pa.types.is_duration(type_):
            raise RequestError(
                f"column {field.name!r} holds {type_}, which cannot be copied to csv text. Write the predictions to a "
                "file that ends in .parquet"
            )


def _is_uuid(type_: Any) -> bool:
    return getattr(type_, "extension_name", "") == "arrow.uuid"


def _write_csv(file: TextIO, header: Sequence[str] | None, blocks: Iterable[_Block], **dialect: Any) -> int:
    writer = csv.writer(file, **dialect)
    if header is not None:
        writer.writerow(header)
    count = 0
    for copied, values in blocks:
        columns = [] if copied is None else [*map(_csv_cells, copied.columns)]
        columns += values.T.tolist() if values.shape[1] == 1 else [*values.T]
        writer.writerows(zip(*columns, strict=True))
        file.flush()
        count += len(values)
    return count


def _csv_cells(column: Any) -> list[Any]:
    """Return the cells of an Arrow column as text, or as objects that print as their exact value; None if missing."""
    cells = to_plain_array(column)
    if not _is_uuid(cells.type):
        cells = cells.cast(pa.large_string())
    return [*cells.to_pylist()]


def _write_parquet(file: BinaryIO, header: Sequence[str], blocks: Iterable[_Block]) -> int:
    groups = _row_groups(_as_table(header, block) for block in blocks)
    first = next(groups)
    count = 0
    with parquet.ParquetWriter(file, first.schema) as writer:
        for group in chain([first], groups):
            writer.write_table(group.cast(first.schema))
            count += group.num_rows
    return count


def _as_table(header: Sequence[str], block: _Block) -> Any:
    copied = [] if block.copied is None else block.copied.columns
    return pa.table([*copied, *map(pa.array, block.values.T)], names=header)


def _row_groups(tables: Iterable[Any]) -> Iterator[Any]:
    """Combine small tables, because a Parquet file with many small row groups is slow to read."""
    waiting = []
    nbytes = 0
    for table in tables:
        waiting.append(table)
        nbytes += table.nbytes
        if nbytes >= ROW_GROUP_BYTES:
            yield pa.concat_tables(waiting, promote_options="permissive")
            waiting = []
            nbytes = 0
    if waiting:
        yield pa.concat_tables(waiting, promote_options="permissive")
