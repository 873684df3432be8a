"""Reads the write-ahead log: every acknowledged gradient, in the order in which it was applied."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from paramserver.server.storage.wal_format import (
    Frame,
    Record,
    SegmentName,
    frames,
    read_record,
)
from paramserver.system.disk import sync_read_only
from paramserver.wire.errors import StateError
from paramserver.wire.job.schema import Changed


def segments(folder: Path, tag: str) -> list[tuple[SegmentName, Path]]:
    """Return a job's segments in order."""
    names = ((SegmentName.parse(file.name), file) for file in folder.iterdir())
    return sorted((name, file) for name, file in names if name is not None and name.job == tag)


def remove_segments(folder: Path, except_tag: str = "") -> None:
    """Remove all logs except that of the job `except_tag`. A leftover file does no harm, since no job has its tag."""
    with suppress(OSError):
        for file in folder.iterdir():
            name = SegmentName.parse(file.name)
            if name is not None and name.job != except_tag:
                with suppress(OSError):
                    file.unlink()


def records(
    version: int, files: Sequence[tuple[SegmentName, Path]], until: int | None = None, is_newest: bool = True
) -> Iterator[tuple[Record, Changed]]:
    """Yield the gradients after a version in order, each with the changes to the job with which it was applied.

    The files are synced first, because the process that wrote them may have been killed before it synced them.

    Args:
        until: the last version to yield.
        is_newest: whether `version` is the newest snapshot. After an older snapshot the log may have gaps, because
            logging pauses until the next snapshot if settings change or a write fails.

    Raises:
        StateError: if an acknowledged gradient cannot be read, or a newer program wrote the log.
    """
    # A server that rolls back begins a new segment, which supersedes all versions after its base in older segments.
    durable = 0
    for index, (name, file) in enumerate(files):
        limit = min((newer.base for newer, _ in files[index + 1 :]), default=sys.maxsize)
        changes: Changed | None = None
        try:
            for frame in _frames(file, name.segment_id):
                durable = max(durable, min(frame.durable, limit))
                if changes is None:
                    changes = _read_changes(frame)
                elif frame.head and frame.version == version + 1 and frame.version <= limit:
                    if version == until:
                        return
                    version = frame.version
                    yield read_record(frame), changes
        except (ValueError, KeyError, TypeError) as error:
            raise StateError(f"log {file}: cannot be read by this version: {error}") from None
    if durable > version and until is None and is_newest:
        broken = "\n  ".join(str(file) for _, file in files)
        raise StateError(
            f"gradients up to version {durable} of θ were acknowledged, but the log can be read only up to version "
            f"{version}: its files are damaged or missing; to continue without the rest, move them away\n  {broken}"
        )


def reach(version: int, files: Sequence[tuple[SegmentName, Path]], is_newest: bool = True) -> int:
    """Return the last version that replaying the log reaches from a snapshot of `version`, see `records`."""
    return max((record.version for record, _ in records(version, files, None, is_newest)), default=version)


def acknowledged(files: Sequence[tuple[SegmentName, Path]]) -> int:
    """Return the newest version of θ that a log says was acknowledged; 0 if there is none."""
    return max((frame.durable for name, file in files for frame in _frames(file, name.segment_id)), default=0)


def changes_of(name: SegmentName, file: Path) -> Changed:
    """Return the changes to the job that a segment begins with; none if it is damaged.

    Raises:
        StateError: if the segment cannot be read.
    """
    try:
        openings = (_read_changes(frame) for frame in _frames(file, name.segment_id))
        return next((changes for changes in openings if changes is not None), {})
    except (ValueError, KeyError, TypeError) as error:
        raise StateError(f"log {file}: cannot be read by this version: {error}") from None


def _frames(file: Path, segment_id: bytes) -> Iterator[Frame]:
    try:
        with file.open("rb") as opened:
            sync_read_only(opened.fileno())
            yield from frames(opened, segment_id)
    except OSError as error:
        raise StateError(f"log {file}: {error.strerror}") from None


def _read_changes(frame: Frame) -> Changed | None:
    """Return the segment's changes; None if its first frame is damaged, which makes the other frames unusable."""
    if not frame.head.startswith(b"{"):
        return None
    return dict(json.loads(frame.head)["changes"])
