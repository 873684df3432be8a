"""Opens a data source. Finds its format by its prefix, its suffix, or the first bytes of the file."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from numpy.typing import NDArray

from paramserver.models.examples import call_source
from paramserver.models.files.locations import fetch_local_copy, list_files
from paramserver.models.loading import session_objects
from paramserver.models.loading.access import ANY_FILE, Access
from paramserver.models.loading.error_text import is_redacting, safe_error_text
from paramserver.models.loading.user_code import load_object
from paramserver.tabular.columns.cells import Kind
from paramserver.tabular.columns.column_roles import ColumnChoice, TrainingColumns
from paramserver.tabular.readers.array_files import open_npy, open_npz
from paramserver.tabular.readers.arrow_files import open_arrow
from paramserver.tabular.readers.builtin import open_builtin
from paramserver.tabular.readers.memory import as_source
from paramserver.tabular.readers.npy_folder import DESCRIPTION, open_saved
from paramserver.tabular.readers.text.csv_file import open_csv
from paramserver.tabular.readers.text.streams import decompressor, open_decompressed, read_from
from paramserver.tabular.readers.text.svmlight_file import open_svmlight
from paramserver.tabular.readers.unsupported import unsupported
from paramserver.tabular.source import Source
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.file_names import is_url
from paramserver.wire.job.schema import DataSection, Job
from paramserver.wire.job.section import is_custom

#: The suffixes of each format, and the first bytes of files with other names. If none matches, the file is csv.
FORMATS = {
    "npy": (".npy", rb"\x93NUMPY"),
    "npz": (".npz", rb"PK\x03\x04(?s:.{26})[ -~]*\.npy"),
    "arrow": (".parquet .pq .feather .arrow", rb"PAR1|ARROW1"),
    "svmlight": (".svm .svmlight .libsvm", rb"(?:\s*#[^\n]*\n)*\s*[-+.\deE]+[ \t]+(?:qid:\d+[ \t]+)?\d+:"),
    "csv": (".csv .tsv", rb""),
}
#: The first bytes of a file that is not text. UTF-16 has zero bytes too, but the csv reader explains that encoding.
BINARY = rb"(?!\xff\xfe|\xfe\xff)(?s:.*)\0\0"
OPENING_BYTES = 4096
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst")
TABLES = ("csv", "arrow")


def open_source(source: str, label: str = "", access: Access = ANY_FILE, **choice: Any) -> Source:
    """Open `builtin:NAME`, `module:function`, `file.py:function`, a file, several files of one table, or data in the
    memory of this program, see `Access.objects`.

    Args:
        source: the name.
        label: a column of a table, an array of a .npz file, or a file of labels.
        access: the code and the data that the job may use.
        choice: the other fields of `ColumnChoice`.

    Raises:
        DataError: if there is no such source, or it is malformed.
    """
    wanted = ColumnChoice(label=label, **choice)
    if source in access.objects:
        return as_source(source.removeprefix(session_objects.PREFIX), access.objects[source], wanted)
    if source.startswith("builtin:"):
        return open_builtin(source, wanted)
    path = fetch_local_copy(source, access) if is_url(source) else access.data_path(source)
    try:
        if path.is_file():
            return _open_files(path, [path], access, wanted)
        is_saved = (path / DESCRIPTION).is_file()
        parts = [*path.iterdir()] if is_saved else list_files(path)
        if parts:
            # A file of a folder may be a link to somewhere else. Downloaded files are no links.
            if not is_url(source):
                for part in parts:
                    if not access.data_path(str(part.absolute())).is_file():
                        raise DataError(f"{part}: a broken link, or a link to a folder; a file is expected")
            return open_saved(path.name, path, wanted) if is_saved else _open_files(path, parts, access, wanted)
    except PermissionError as error:
        raise DataError(f"{path}: cannot be read: {error.strerror}") from None
    if is_url(source) or not is_custom(source):
        raise DataError(f"{path}: no such data file")
    function = load_object(source, access, DataError)
    if not callable(function):
        raise DataError(f"{source!r} is of type {type(function).__name__}; a function is expected")
    return as_source(repr(source), call_source(source, function), wanted)


def read_arrays(name: str, access: Access) -> tuple[NDArray[Any], NDArray[Any]] | None:
    """Return the features and labels of a file in their own types and shapes; None if only a table can hold them."""
    return open_source(name, "", access).arrays


def _open_files(path: Path, parts: Sequence[Path], access: Access, choice: ColumnChoice) -> Source:
    # Spark writes empty parts.
    kinds = {_format_of(part) for part in ([part for part in parts if part.stat().st_size] or parts)}
    kind = min(kinds)
    if len(parts) > 1 and (len(kinds) > 1 or kind not in TABLES):
        raise DataError(
            f"{path}: only csv files, or only Parquet and Feather files, can be parts of one table; found "
            f"{' and '.join(sorted(kinds))}"
        )
    if kind == "svmlight" and (choice.hash or choice.features or choice.ignore or choice.weight):
        raise DataError(f"{path}: hash, features, ignore and weight name columns, but svmlight files have none")
    try:
        return _open_as(kind, path, parts, access, choice)
    except DataError as error:
        if not is_redacting() or kind != "csv" or all(_kinds_by_suffix(part) for part in parts):
            raise
        # Any text can be taken for the header of a table, so the message might quote a password.
        raise unsupported(path, safe_error_text(error)) from None


def _open_as(kind: str, path: Path, parts: Sequence[Path], access: Access, choice: ColumnChoice) -> Source:
    match kind:
        case "npy":
            return open_npy(parts[0], access, choice)
        case "npz":
            return open_npz(parts[0], choice)
        case "arrow":
            return open_arrow(path, parts, choice)
        case "svmlight":
            return open_svmlight(parts[0], choice)
        case _:
            return open_csv(path, parts, choice)


def _kinds_by_suffix(path: Path) -> list[str]:
    suffix = Path(path.stem).suffix if path.suffix.lower() in COMPRESSED_SUFFIXES else path.suffix
    return [kind for kind, (suffixes, _) in FORMATS.items() if suffix.lower() in suffixes.split()]


def _format_of(path: Path) -> str:
    with open_decompressed(path) as file:
        opening = read_from(file, OPENING_BYTES, path)
    kind = (_kinds_by_suffix(path) or [kind for kind, (_, pattern) in FORMATS.items() if re.match(pattern, opening)])[0]
    if kind in ("csv", "svmlight") and re.match(BINARY, opening):
        raise unsupported(path, "it is a binary file of another format")
    if kind in ("npy", "npz", "arrow") and decompressor(path):
        raise DataError(f"{path}: a compressed {kind} file; decompress it first")
    return kind


def open_data(job: Job, access: Access = ANY_FILE, learnt: pb.DatasetStats | None = None) -> Source:
    """Open the training data of a job. Do this once: it may call the user's function or scan a file.

    Args:
        job: the job.
        access: the code and the data that the job may use.
        learnt: the columns of earlier data, if this data must be read in the same way.

    Raises:
        DataError: if the source is missing or malformed.
    """
    choice = column_choice(job.data) if learnt is None else known_columns(job, learnt)
    return open_source(job.data.source, job.data.label, access, **choice)


def column_choice(data: DataSection) -> dict[str, Any]:
    """Return which columns to read besides the label, as `open_source` takes it."""
    keys = ("hash", "features", "ignore", "categories", "weight")
    return {key: getattr(data, key) for key in keys} | {"allow_missing": data.missing != "error"}


def known_columns(job: Job, stats: pb.DatasetStats) -> dict[str, Any]:
    """Return which columns to read from other data, so that it is read in the same way as the training data."""
    kinds: dict[int, Kind] = {each.column: "category" for each in stats.categories if stats.features}
    kinds |= dict.fromkeys(stats.dates, "date")
    known = TrainingColumns(tuple(stats.columns), stats.label, kinds, bool(stats.names), stats.features)
    return column_choice(job.data) | {"known": known}


class SharedSource(NamedTuple):
    """Rows that `sharers` shards divide among themselves, and the position of one shard among them."""

    source: Source
    position: int
    sharers: int


def open_part(source: str, part: int, parts: int, label: str, access: Access, **choice: Any) -> SharedSource:
    """Open the pieces that one of `parts` readers needs."""
    return SharedSource(open_source(source, label, access, **choice), part, parts)


def stream_source(source: str, label: str = "", access: Access = ANY_FILE, **choice: Any) -> Iterator[Source]:
    """Yield all rows in order."""
    yield open_source(source, label, access, **choice)
