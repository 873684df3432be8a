"""Downloads data from file systems that pyarrow knows, such as s3://bucket/train.csv.

The files are cached, so that each machine downloads them only once.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from glob import has_magic
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import fs

from paramserver.data.files.cache import entry
from paramserver.data.user.access import data_path, restriction
from paramserver.wire.errors import DataError


def is_url(source: str) -> bool:
    """Return whether a source is a URL."""
    return "://" in source


def downloaded(url: str) -> Path:
    """Return the path of the local copy: a file, or a folder if the URL is a folder or a pattern.

    Raises:
        DataError: if the job may not read the URL, or it cannot be read.
    """
    if url.startswith("file://"):
        return data_path(None, url.removeprefix("file://"))
    if (access := restriction()) is not None:
        access.check_data_url(url)
    system, path = file_system(url)

    def copy(folder: Path) -> None:
        for each in files:
            fs.copy_files(each.path, str(folder / each.base_name), source_filesystem=system)

    try:
        files = _files(system, path)
        if not files:
            raise DataError(f"{url}: no such data file")
        folder = entry(url, [(each.path, each.size, each.mtime_ns) for each in files], copy)
    except OSError as error:
        raise DataError(f"{url}: the URL cannot be read, or its copy cannot be written: {error}") from None
    return folder / files[0].base_name if [each.path for each in files] == [path] else folder


def file_system(url: str) -> tuple[Any, str]:
    """Return the pyarrow file system for a URL, and the path in it.

    Raises:
        DataError: if there is none.
    """
    try:
        system, path = fs.FileSystem.from_uri(url)
    except (pa.ArrowInvalid, OSError) as error:
        raise DataError(f"{url}: the URL cannot be read: {error}. Download the data first") from None
    return system, path


def _files(system: Any, path: str) -> list[Any]:
    """Return the file at a path, or the files of a folder or pattern."""
    folder, _, pattern = path.rpartition("/") if has_magic(path) else (path, "", "*")
    [found] = system.get_file_info([folder])
    if found.type == fs.FileType.File:
        return [found]
    if found.type == fs.FileType.NotFound:
        return []
    inside = system.get_file_info(fs.FileSelector(folder))
    return sorted(
        (each for each in inside if each.type == fs.FileType.File and fnmatchcase(each.base_name, pattern)),
        key=lambda each: each.path,
    )
