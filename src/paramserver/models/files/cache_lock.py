"""The lock on a cache entry. A process that waits for it reports the holder's progress as its own."""

from __future__ import annotations

import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from paramserver.system import disk
from paramserver.wire.progress import ReadProgress, notify, observing

_POLL_INTERVAL_S = 0.02

#: A `ReadProgress` and a time stamp, which makes every record differ from the last.
_RECORD = struct.Struct("<QQQ")
#: On Windows, other processes cannot read the first byte of a locked file.
_RECORD_OFFSET = 8


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Wait for a lock file, and hold it in this block. The system releases the lock if this process dies."""
    path.touch()
    with path.open("r+b", buffering=0) as file:

        def publish(progress: ReadProgress) -> None:
            # On a full disk, the writer of the entry raises the more helpful error.
            with suppress(OSError):
                file.seek(_RECORD_OFFSET)
                file.write(_RECORD.pack(progress.done_bytes, progress.total_bytes, time.time_ns()))

        _acquire(file)
        with observing(publish):
            yield


def _acquire(file: BinaryIO) -> None:
    last_record = _read_record(file)
    total_bytes = 0
    while not _try_lock(file):
        time.sleep(_POLL_INTERVAL_S)
        record = _read_record(file)
        if record != last_record and len(record) == _RECORD.size:
            last_record = record
            done_bytes, total_bytes, _ = _RECORD.unpack(record)
            notify(ReadProgress(done_bytes, total_bytes))
    if total_bytes:
        notify(ReadProgress(total_bytes, total_bytes))


def _try_lock(file: BinaryIO) -> bool:
    try:
        disk.lock(file.fileno())
    except BlockingIOError:
        return False
    return True


def _read_record(file: BinaryIO) -> bytes:
    file.seek(_RECORD_OFFSET)
    return file.read(_RECORD.size)
