"""Opens a data source. Finds its format by its prefix, its suffix, or the first bytes of the file."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from paramserver.data.builtin import open_builtin
from paramserver.data.files.compressed import decompressor, open_decompressed, read_from
from paramserver.data.files.idx_file import IdxSource
from paramserver.data.files.npy_file import open_npy, open_npz
from paramserver.data.files.npy_folder import DESCRIPTION, open_saved
from paramserver.data.files.parts import parts_of
from paramserver.data.files.remote import downloaded, is_url
from paramserver.data.files.svmlight_file import open_svmlight
from paramserver.data.function_source import open_function
from paramserver.data.memory import MemoryReader
from paramserver.data.source import Source
from paramserver.data.tables.arrow_files import ArrowSource
from paramserver.data.tables.column_roles import Choice
from paramserver.data.tables.csv_file import open_csv
from paramserver.data.user import session_objects
from paramserver.data.user.access import data_path, restriction
from paramserver.wire.errors import DataError

#: The suffixes of each format, and the first bytes of files with other names. If none matches, the file is csv.
FORMATS = {
    "npy": (".npy", rb"\x93NUMPY"),
    "npz": (".npz", rb"PK\x03\x04"),
    "arrow": (".parquet .pq .feather .arrow", rb"PAR1|ARROW1"),
    "idx": ("", rb"(?s:\0\0[\x08-\x0e][\x01-\x08])"),
    "svmlight": (".svm .svmlight .libsvm", rb"(?:\s*#[^\n]*\n)*\s*[-+.\deE]+[ \t]+(?:qid:\d+[ \t]+)?\d+:"),
    "csv": (".csv .tsv", rb""),
}
OPENING_BYTES = 4096
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst")
TABLES = ("csv", "arrow")
#: Suffixes of files that are not supported, but whose content could be taken for something else.
FOREIGN = {".xlsx", ".xls", ".ods", ".zip", ".json", ".jsonl", ".orc", ".h5", ".hdf5", ".pkl", ".dta", ".sav", ".arff"}


def open_source(source: str, label: str = "", base: Path | None = None, **choice: Any) -> Source:
    """Open `builtin:NAME`, `module:function`, `file.py:function`, a file, several files of one table, or data in the
    memory of this program, see `session_objects`.

    Args:
        source: the name.
        label: a column of a table, an array of a .npz file, or a file of labels.
        base: the directory for relative paths, by default the working directory.
        choice: the other fields of `Choice`.

    Raises:
        DataError: if there is no such source, or it is malformed.
    """
    wanted = Choice(label=label, **choice)
    if restriction() is None and session_objects.is_named(source):
        return MemoryReader(source.removeprefix(session_objects.PREFIX), wanted).source(session_objects.find(source))
    if source.startswith("builtin:"):
        return open_builtin(source, wanted)
    path = downloaded(source) if is_url(source) else data_path(base, source)
    try:
        if path.is_file():
            return _open_files(path, [path], base, wanted)
        is_saved = (path / DESCRIPTION).is_file()
        if parts := [*path.iterdir()] if is_saved else parts_of(path):
            # A file of a folder may be a link to somewhere else. Downloaded files are no links.
            for part in [] if is_url(source) else parts:
                if not data_path(None, str(part.absolute())).is_file():
                    raise DataError(f"{part}: a broken link, or a link to a folder; a file is expected")
            return open_saved(path.name, path, wanted) if is_saved else _open_files(path, parts, base, wanted)
    except PermissionError as error:
        raise DataError(f"{path}: cannot be read: {error.strerror}") from None
    if ":" not in source:
        raise DataError(f"{path}: no such data file")
    return open_function(source, base, wanted)


def _open_files(path: Path, parts: Sequence[Path], base: Path | None, choice: Choice) -> Source:
    # Spark writes empty parts.
    kinds = {_format_of(part) for part in ([part for part in parts if part.stat().st_size] or parts)}
    kind = min(kinds)
    if len(parts) > 1 and (len(kinds) > 1 or kind not in TABLES):
        raise DataError(
            f"{path}: only csv files, or only Parquet and Feather files, can be parts of one table; found "
            f"{' and '.join(sorted(kinds))}"
        )
    if kind in ("idx", "svmlight") and (choice.hash or choice.features or choice.ignore or choice.weight):
        raise DataError(f"{path}: hash, features, ignore and weight name columns, but {kind} files have none")
    match kind:
        case "npy":
            return open_npy(parts[0], base, choice)
        case "npz":
            return open_npz(parts[0], choice)
        case "arrow":
            return ArrowSource(path, parts, choice)
        case "idx":
            return IdxSource(parts[0], choice, base)
        case "svmlight":
            return open_svmlight(parts[0], choice)
        case _:
            return open_csv(path, parts, choice)


def _format_of(path: Path) -> str:
    if path.suffix.lower() in FOREIGN:
        raise DataError(f"{path}: {path.suffix} files are not supported: save it as csv, or read it with pandas")
    with open_decompressed(path) as file:
        opening = read_from(file, OPENING_BYTES, path)
    suffix = (Path(path.stem).suffix if path.suffix.lower() in COMPRESSED_SUFFIXES else path.suffix).lower()
    of_suffix = [kind for kind, (suffixes, _) in FORMATS.items() if suffix in suffixes.split()]
    kind = (of_suffix or [kind for kind, (_, pattern) in FORMATS.items() if re.match(pattern, opening)])[0]
    if kind in ("npy", "npz", "arrow") and decompressor(path):
        raise DataError(f"{path}: a compressed {kind} file; decompress it first")
    return kind
