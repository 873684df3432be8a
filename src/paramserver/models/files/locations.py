"""Lists the files behind a name: a file, a folder as Spark and Hive write it, or a pattern, on a disk or at a URL."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from glob import glob, has_magic
from itertools import takewhile
from pathlib import Path, PurePath, PurePosixPath
from typing import Any

import pyarrow as pa
from pyarrow import fs

from paramserver.models.files.data_file import DataFile
from paramserver.models.loading.access import Access
from paramserver.wire.errors import DataError
from paramserver.wire.job.file_names import is_url, path_in_url

#: Marks a folder of arrays that paramserver has written, whose files are not numbered parts.
DESCRIPTION = "paramserver-table.json"

#: What may differ between the paths of one table's files: partition values, Spark's and Hive's suffixes, ids, numbers.
_VARIABLE_TEXT = re.compile(r"=[^/]*|(?<=part-)\d{5}-[^/]*|_copy_\d+|(?<![^\W_])[0-9a-f]+(?![^\W_])|\d+")
#: The folders in which these table formats record which of their files are current.
_TRANSACTION_LOGS = {"_delta_log": "Delta Lake", ".hoodie": "Hudi"}
_S3_ADVICE = " (check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL on this machine)"


def list_data(name: str, access: Access) -> list[DataFile]:
    """Return the files behind a name, in the same order on every system; [] if nothing has this name.

    Raises:
        DataError: if the job may not read them, they cannot be listed, or a folder is not one table.
    """
    try:
        files = _remote_files(name, access) if is_remote(name) else _local_files(local_path(name, access), access)
    except OSError as error:
        advice = _S3_ADVICE if name.startswith("s3://") else ""
        raise DataError(f"{display_name(name, access)}: cannot be read: {error.strerror or error}{advice}") from None
    return sorted(files, key=lambda file: file.parts)


def is_remote(name: str) -> bool:
    """Return whether a name is the URL of data that is not on a disk of this machine."""
    return is_url(name) and not name.startswith("file://")


def local_path(name: str, access: Access) -> Path:
    """Return the path for a name or a `file://` URL, or raise a `DataError` if the job may not read it."""
    return access.data_path(path_in_url(name) if is_url(name) else name)


def display_name(name: str, access: Access) -> str:
    """Return what messages call the data. A URL loses its password and its options."""
    if is_remote(name):
        return re.sub(r"(?<=://)[^/]*@|\?.*", "", name)
    return str(local_path(name, access))


def file_system(url: str) -> tuple[Any, str]:
    """Return the pyarrow file system for a URL, and the path in it.

    Raises:
        DataError: if there is none.
    """
    try:
        system, path = fs.FileSystem.from_uri(url.replace("[", "%5B").replace("]", "%5D").replace(" ", "%20"))
    except (pa.ArrowInvalid, OSError) as error:
        advice = "Write s3:// instead" if url.startswith("s3a://") else "Download the data first"
        raise DataError(f"{url}: the URL cannot be read: {error}. {advice}") from None
    return system, path


def _local_files(path: Path, access: Access) -> list[DataFile]:
    # pyarrow's listing is not used here, because it follows links out of the folder and skips broken ones silently.
    if path.is_file():
        return [DataFile.local(path, (path.name,))]
    if path.is_dir():
        root = path
        inside = _parts_of_folder(str(path), [each.relative_to(root) for each in _walk(path)])
    elif has_magic(str(path)):
        root = Path(*_before_wildcard(path))
        matches = {file for match in map(Path, glob(str(path), recursive=True)) for file in _files_of_match(match)}
        inside = _without_markers([each.relative_to(root) for each in matches], path.relative_to(root))
    else:
        return []
    for relative in inside:
        # Check each file, because it may be a link that leads out of the allowed folders.
        if not access.data_path(str((root / relative).absolute())).is_file():
            raise DataError(f"{root / relative}: a broken link, or a link to a folder; a file is expected")
    return [DataFile.local(root / relative, relative.parts) for relative in inside]


def _files_of_match(path: Path) -> Iterator[Path]:
    """Yield a file that matches a pattern, or the files of a matching partition, as for `logs/day=2024-01-*`."""
    if not path.is_dir():
        yield path
    elif "=" in path.name:
        yield from _walk(path)


def _walk(folder: Path) -> Iterator[Path]:
    """Yield what is in a folder and its subfolders. Links to folders are not followed, but yielded like files."""

    def refuse(error: OSError) -> None:
        raise error

    for name, folders, files in os.walk(folder, onerror=refuse):
        inside = Path(name)
        yield from (inside / each for each in files)
        yield from (inside / each for each in folders if (inside / each).is_symlink())


def _remote_files(url: str, access: Access) -> list[DataFile]:
    access.check_data_url(url)
    system, text = file_system(url)
    scheme = url.partition(":")[0]
    path = PurePosixPath(text)
    root = PurePosixPath(*_before_wildcard(path))
    root_info = system.get_file_info(str(root))
    if root_info.is_file and root == path:
        return [DataFile.remote(system, scheme, root_info, (path.name,))]
    if root_info.type != fs.FileType.Directory:
        return []
    pattern = path.relative_to(root)
    infos: dict[PurePath, Any] = {
        PurePosixPath(info.path).relative_to(root): info for info in _remote_matches(system, str(root), pattern.parts)
    }
    if pattern.parts:
        inside = _without_markers([*infos], pattern)
    else:
        inside = _parts_of_folder(display_name(url, access), [*infos])
    return [DataFile.remote(system, scheme, infos[relative], relative.parts) for relative in inside]


def _remote_matches(system: Any, folder: str, pattern: Sequence[str]) -> Iterator[Any]:
    """Yield pyarrow's `FileInfo` for the files in a folder that match a pattern, given by level; all if it is empty."""
    if not pattern:
        yield from (info for info in system.get_file_info(fs.FileSelector(folder, recursive=True)) if info.is_file)
        return
    wanted, *rest = pattern
    if wanted == "**":
        yield from _remote_matches(system, folder, rest)
        rest = [*pattern]
    for info in system.get_file_info(fs.FileSelector(folder)):
        if not fnmatchcase(info.base_name, wanted):
            continue
        if info.is_file and not rest:
            yield info
        elif not info.is_file and (rest or "=" in info.base_name):
            yield from _remote_matches(system, info.path, rest)


def _before_wildcard(path: PurePath) -> Iterator[str]:
    return takewhile(lambda part: not has_magic(part), path.parts)


def _without_markers(paths: Sequence[PurePath], pattern: PurePath) -> list[PurePath]:
    """Leave out what holds no data, such as `_SUCCESS` and `_temporary/`, unless the pattern asks for such names."""
    if any(map(_is_marker, pattern.parts)):
        return [*paths]
    return [path for path in paths if not any(map(_is_marker, path.parts))]


def _is_marker(name: str) -> bool:
    is_partition = "=" in name
    return name.startswith(".") or (name.startswith("_") and not is_partition) or name.endswith("_$folder$")


def _parts_of_folder(folder: str, paths: Sequence[PurePath]) -> list[PurePath]:
    """Return those of a folder's relative paths that hold data, and check that they are one table."""
    for log in sorted({path.parts[0] for path in paths} & _TRANSACTION_LOGS.keys()):
        raise DataError(
            f"{folder} is a {_TRANSACTION_LOGS[log]} table, whose files may include deleted and outdated rows: export "
            "it to a folder of plain Parquet files"
        )
    parts = _without_markers(paths, PurePath())
    if not parts:
        raise DataError(f"{folder}: not a file, but an empty folder")
    names = sorted(path.as_posix() for path in parts)
    if DESCRIPTION not in names and len({_VARIABLE_TEXT.sub("", name) for name in names}) > 1:
        first = PurePosixPath(names[0])
        pattern = "/".join("*" for _ in first.parts) + first.suffix
        raise DataError(
            f"{folder}: the files of this folder are not numbered parts of one table: {', '.join(names[:5])}. Use a "
            f"file, or a pattern such as {folder}/{pattern}"
        )
    return parts
