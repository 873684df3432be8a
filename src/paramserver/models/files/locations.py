"""Finds the files of data: the parts in a folder or pattern, as Spark writes them, and copies of files at a URL.

The files are cached, so that each machine downloads them only once.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from glob import glob, has_magic
from pathlib import Path, PurePath
from typing import Any, TypeVar

import pyarrow as pa
from pyarrow import fs

from paramserver.models.files.cache import entry
from paramserver.models.loading.access import Access
from paramserver.wire.errors import DataError
from paramserver.wire.job.file_names import path_in_url

P = TypeVar("P", bound=PurePath)


def list_files(path: Path) -> list[Path]:
    """Return the files of a folder or pattern, sorted by name; [] if the path is neither.

    Raises:
        DataError: if there is no file, or the files of a folder have names that do not belong together.
    """
    if path.is_dir():
        inside = {each: each.relative_to(path).as_posix() for each in _walk_files(path)}
        # Skip names that start with "_" or ".", which Spark uses for files that contain no data.
        files = sorted_paths(each for each, name in inside.items() if not re.search("/[_.]", f"/{name}"))
        if not files:
            raise DataError(f"{path}: not a file, but an empty folder")
        if len({re.sub(r"\d+|=[^/]*|\b[0-9a-f]+\b", "", inside[each]) for each in files}) > 1:
            names = ", ".join(inside[each] for each in files[:5])
            raise DataError(
                f"{path}: the files of this folder are not numbered parts of one table: {names}. Use a file, or a "
                f"pattern such as {path}/*{files[0].suffix or '.csv'}"
            )
    elif has_magic(str(path)):
        files = sorted_paths(each for each in map(Path, glob(str(path))) if not each.is_dir())
    else:
        return []
    if not files:
        raise DataError(f"{path}: no such data file")
    return files


def sorted_paths(paths: Iterable[P]) -> list[P]:
    """Sort paths the same way on every system. By default Windows ignores case, which would reorder the rows."""
    return sorted(paths, key=lambda path: path.parts)


def _walk_files(folder: Path) -> Iterator[Path]:
    """Yield what is in a folder and its subfolders. Links to folders are not followed, but yielded like files."""

    def refuse(error: OSError) -> None:
        raise error

    for name, folders, files in os.walk(folder, onerror=refuse):
        inside = Path(name)
        yield from (inside / each for each in files)
        yield from (inside / each for each in folders if (inside / each).is_symlink())


def fetch_local_copy(url: str, access: Access) -> Path:
    """Return the path of the local copy: a file, or a folder if the URL is a folder or a pattern.

    Raises:
        DataError: if the job may not read the URL, or it cannot be read.
    """
    if url.startswith("file://"):
        return access.data_path(path_in_url(url))
    access.check_data_url(url)
    system, path = file_system(url)

    def copy(folder: Path) -> None:
        for file in files:
            if Path(file.base_name).name != file.base_name:
                # Refuse names that contain a path separator: on Windows, `..\x` would be copied outside the folder.
                raise DataError(f"{url}: {file.base_name!r} cannot be the name of a file on this system: rename it")
            fs.copy_files(file.path, str(folder / file.base_name), source_filesystem=system)

    try:
        files = _list_remote_files(system, path)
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


def _list_remote_files(system: Any, path: str) -> list[Any]:
    """Return the file at a path, or the files of a folder or pattern."""
    folder, _, pattern = path.rpartition("/") if has_magic(path) else (path, "", "*")
    [info] = system.get_file_info([folder])
    if info.type == fs.FileType.File:
        return [info]
    if info.type == fs.FileType.NotFound:
        return []
    inside = system.get_file_info(fs.FileSelector(folder))
    return sorted(
        (each for each in inside if each.type == fs.FileType.File and fnmatchcase(each.base_name, pattern)),
        key=lambda each: each.path,
    )
