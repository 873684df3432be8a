"""Caches downloaded files, and the arrays of large text files, so that each machine reads them only once.

All workers of a user memory-map the same arrays. The files are in the user's cache directory, which other users cannot
read.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

from paramserver.data.files.npy_folder import open_saved, save
from paramserver.data.source import ArraySource, Rows, joined
from paramserver.data.tables.column_roles import Choice

#: Smaller files are not cached: every process parses them.
LARGE_BYTES = 1 << 24
#: Must change when the format of the files or the interpretation of cells changes.
VERSION = 7
#: Entries that were not used for this time are removed.
MAX_AGE_S = 7 * 86400
#: Maximum number of entries for one file. Another choice of columns creates a new entry, and so does a change of the
#: file.
ENTRIES_OF_FILE = 2


def cached_source(
    path: Path,
    parts: Sequence[Path],
    choice: Choice,
    blocks: Callable[[], Iterable[Rows]],
    describe: Callable[[Rows], ArraySource],
) -> ArraySource:
    """Return the content of text files as a source. Workers of a machine share the arrays of a large table.

    Args:
        path: the file, folder or pattern.
        parts: its files.
        choice: what is read from them.
        blocks: parses the files.
        describe: see `save`.

    Raises:
        DataError: if the file is malformed.
    """
    notes: tuple[str, ...] = ()
    if sum(part.stat().st_size for part in parts) >= LARGE_BYTES:
        states = [(str(part), part.stat().st_size, part.stat().st_mtime_ns) for part in parts]
        # `allow_missing` only matters when the table is read, so it must not change the cache key.
        state = states, replace(choice, allow_missing=True)
        rows = map(_with_float_labels, blocks())
        try:
            folder = entry(str(path.resolve()), state, lambda folder: save(folder, rows, describe))
            return open_saved(str(path), folder, choice)
        except OSError as error:
            notes = (
                f"{path.name}: every worker holds the whole table in memory, because the cache cannot be written: "
                f"{error}. Set XDG_CACHE_HOME to a folder with more space.",
            )
        except OverflowError:
            notes = (f"{path.name}: every worker holds the whole table in memory, because a label exceeds 2**53",)
    source = describe(joined([*blocks()]))
    source.notes += notes
    return source


def _with_float_labels(rows: Rows) -> Rows:
    """Give all blocks one label type, since a missing value or a fraction makes the labels of some blocks floats."""
    if rows.y.dtype.kind in "iu" and ((rows.y > 2**53) | (rows.y < -(2**53))).any():
        raise OverflowError("as floats, different classes would become equal")
    return rows._replace(y=rows.y.astype(np.float64))


def entry(name: str, state: object, make: Callable[[Path], None]) -> Path:
    """Return the folder of an entry of the cache. If there is none, `make` fills it, in one process only.

    Args:
        name: the file that the entry is made from.
        state: what else the content depends on. Two states are equal if their `repr` is.
        make: writes the content into the folder.

    Raises:
        OSError: if the cache cannot be written, or belongs to another user.
    """
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    cache, file = Path(home) / "paramserver" / "tables", _digest(name)
    cache.mkdir(parents=True, exist_ok=True)
    # This fails if the cache belongs to another user.
    cache.chmod(0o700)
    folder = cache / f"{file}-{_digest(repr((VERSION, state)))}"
    # The system releases the lock if this process dies. Several files may share a lock.
    with (cache.parent / f"lock-{file[0]}").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            _remove_old(file, cache)
            new = folder.with_name(f"{file}.new")
            # Another process may have died while it wrote this.
            shutil.rmtree(new, ignore_errors=True)
            new.mkdir()
            try:
                make(new)
                new.rename(folder)
            finally:
                shutil.rmtree(new, ignore_errors=True)
        # The age of an entry counts from its last use.
        os.utime(folder)
    return folder


def _remove_old(file: str, folder: Path) -> None:
    """Remove entries that were not used for `MAX_AGE_S`, and the oldest entries of the same file.

    Processes that have mapped an entry can still read it.
    """
    # Another process may remove the same entries.
    with suppress(FileNotFoundError):
        used = {each: each.stat().st_mtime for each in folder.iterdir()}
        of_file = sorted((each for each in used if each.name.startswith(file)), key=used.__getitem__, reverse=True)
        for each in used:
            if time.time() - used[each] > MAX_AGE_S or each in of_file[ENTRIES_OF_FILE - 1 :]:
                shutil.rmtree(each, ignore_errors=True)


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(errors="surrogateescape"), digest_size=10).hexdigest()
