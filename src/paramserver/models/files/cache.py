"""Keeps converted and downloaded data files in the user's cache directory, which other users cannot read."""

from __future__ import annotations

import hashlib
import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from paramserver.models.files.cache_lock import locked
from paramserver.system.file_writer import cache_folder
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.versions import CACHE_FORMAT

#: Entries that were not used for this time are removed.
MAX_AGE_S = 7 * 86400
#: Maximum number of entries for one file. Another choice of columns creates a new entry, and so does a change of the
#: file.
MAX_ENTRIES_PER_FILE = 2


def directory() -> Path:
    """Return the folder that holds all entries."""
    return cache_folder() / "tables"


def entry(name: str, state: object, make: Callable[[Path], None]) -> Path:
    """Return the folder of an entry of the cache. If there is none, `make` fills it, in one process only.

    Args:
        name: the file that the entry is made from.
        state: what else the content depends on. Two states are equal if their `repr` is.
        make: writes the content into the folder.

    Raises:
        OSError: if the cache cannot be written, or belongs to another user.
    """
    cache = directory()
    file = _digest(name)
    cache.mkdir(parents=True, exist_ok=True)
    # This fails if the cache belongs to another user.
    cache.chmod(0o700)
    folder = cache / f"{file}-{_digest(repr((CACHE_FORMAT, state)))}"
    # Several files may share a lock.
    with locked(cache.parent / f"lock-{file[:2]}"):
        if not folder.exists():
            _remove_old(file, cache)
            with TemporaryFolder(cache) as new:
                make(new)
                new.rename(folder)
        # Touch the entry, so that its age counts from its last use.
        os.utime(folder)
    return folder


def _remove_old(file: str, folder: Path) -> None:
    """Remove entries that were not used for `MAX_AGE_S`, and the oldest entries of the same file.

    Processes that have mapped an entry can still read it.
    """
    # Another process may remove the same entries.
    with suppress(FileNotFoundError):
        last_used = {path: path.stat().st_mtime for path in folder.iterdir()}
        file_entries = sorted(
            (path for path in last_used if path.name.startswith(file)), key=last_used.__getitem__, reverse=True
        )
        for path in last_used:
            if time.time() - last_used[path] > MAX_AGE_S or path in file_entries[MAX_ENTRIES_PER_FILE - 1 :]:
                shutil.rmtree(path, ignore_errors=True)


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(errors="surrogateescape"), digest_size=10).hexdigest()
