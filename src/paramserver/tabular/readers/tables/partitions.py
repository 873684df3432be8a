"""The columns that Spark and Hive store in the names of folders, such as `day=monday`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any
from urllib.parse import unquote

import pyarrow as pa

from paramserver.models.files.data_file import DataFile
from paramserver.tabular.columns.cells import string_array

_MISSING = "__HIVE_DEFAULT_PARTITION__"
#: Numbers with leading zeros stay text, as they do in a csv file.
_INTEGER = re.compile(r"0|-?[1-9]\d{0,17}")


def partition_values(file: DataFile) -> dict[str, str]:
    """Return the text of each column in a file's path; it is empty for a missing value."""
    folders = (folder.split("=", 1) for folder in file.parts[:-1] if "=" in folder)
    return {unquote(name): "" if text == _MISSING else unquote(text) for name, text in folders}


def text_partitions(files: Iterable[DataFile]) -> set[str]:
    """Return the columns that hold text. The others hold integers in the paths of all files."""
    cells = (cell for file in files for cell in partition_values(file).items())
    return {name for name, text in cells if text and not _INTEGER.fullmatch(text)}


def partition_column(text: str, is_text: bool, rows: int) -> Any:
    """Return an Arrow array in which every row has this value."""
    if not text:
        return pa.nulls(rows)
    value = string_array(text)
    return pa.repeat(value[0] if is_text else value.cast(pa.int64())[0], rows)
