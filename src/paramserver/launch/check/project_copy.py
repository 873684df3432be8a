"""Copies the user's folder for a trial, so that the script can save its results as usual."""

from __future__ import annotations

import heapq
import shutil
from contextlib import suppress
from itertools import islice
from os.path import realpath
from pathlib import Path

from paramserver.wire.errors import RequestError

#: Whatever exceeds one of these limits is linked instead of copied.
_MAX_ENTRIES = 5000
_MAX_ENTRIES_PER_FOLDER = 1000
_MAX_BYTES = 1 << 28


def copy_project(project: Path, target: Path, excluded: Path) -> None:
    """Copy the folders and the smallest files of a project to `target`, and link the rest and the project's siblings.

    Raises:
        RequestError: if the copy cannot be written.
    """
    try:
        files = _copy_folders(project, target, excluded)
        copied_bytes = 0
        for size, file in sorted((file.stat().st_size, file) for file in files):
            copied_bytes += size
            if copied_bytes <= _MAX_BYTES:
                # A file that cannot be read here cannot be read by the script either.
                with suppress(PermissionError):
                    shutil.copy2(file, target / file.relative_to(project))
            else:
                (target / file.relative_to(project)).symlink_to(file)
    except OSError as error:
        raise RequestError(f"{project} cannot be copied for the check: {error}") from None
    # Paths such as ../data must keep working.
    with suppress(OSError):
        for sibling in {*project.parent.iterdir()} - {project}:
            (target.parent / sibling.name).symlink_to(sibling)


def _copy_folders(project: Path, target: Path, excluded: Path) -> list[Path]:
    """Create or link every folder, and return the files in the created ones."""
    files = []
    count = 0
    # Results are usually near the top, and not in hidden folders, so those folders come first.
    waiting = [(False, 0, project)]
    target.parent.mkdir(parents=True)
    while waiting:
        is_hidden, depth, folder = heapq.heappop(waiting)
        copy = target / folder.relative_to(project)
        entries = _entries(folder, _MAX_ENTRIES_PER_FOLDER) if depth else [*folder.iterdir()]
        if entries is None or (depth and count + len(entries) > _MAX_ENTRIES):
            copy.symlink_to(folder, target_is_directory=True)
            continue
        copy.mkdir()
        count += len(entries)
        for entry in entries:
            if _is_inner_link(entry, project):
                (copy / entry.name).symlink_to(entry.readlink())
            elif entry.is_file():
                files.append(entry)
            elif entry.is_dir() and entry != excluded:
                heapq.heappush(waiting, (is_hidden or entry.name.startswith("."), depth + 1, entry))
            else:
                (copy / entry.name).symlink_to(entry)
    return files


def _is_inner_link(entry: Path, project: Path) -> bool:
    """Return whether an entry is a relative link within the project, such as `latest`, which works in the copy too."""
    return entry.is_symlink() and not entry.readlink().is_absolute() and Path(realpath(entry)).is_relative_to(project)


def _entries(folder: Path, limit: int) -> list[Path] | None:
    """Return the entries of a folder; None if there are too many, or they cannot be listed."""
    with suppress(OSError):
        entries = [*islice(folder.iterdir(), limit + 1)]
        if len(entries) <= limit:
            return entries
    return None
