"""Records which snapshot of a state directory is the newest, so that its loss is noticed.

The record is the name of an empty file, `newest-<version>-<name of the snapshot without its suffix>`. It has no content
that could be damaged, and one rename changes it. It is written after the snapshot, so it can only be behind.

So a server may restart without a snapshot that it wrote but never recorded. If that file came back later, it would not
match the new log or the other servers' parts. Two optional parts of the name prevent this:

    -saving-<serial>             added before a snapshot gets its name, so that a restart knows of its serial
    -abandoned-<first>-<last>    added if the job continues while these serials are missing. They are then ignored
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from paramserver.snapshots.files import serial_of, tag_of
from paramserver.system import disk
from paramserver.system.new_files import PRIVATE_MODE, create
from paramserver.wire.errors import StateError

RECORD_NAME = re.compile(
    r"newest-(\d{1,20})-(\d{10}-[0-9a-f]{8}-[0-9a-f]{64})(?:-saving-(\d{1,10}))?(?:-abandoned-(\d{1,10})-(\d{1,10}))?"
)


class Newest(NamedTuple):
    """The content of the record."""

    #: The snapshot, which must exist unless there is a later one.
    file: Path
    #: The newest version of θ that all servers have saved. After a fallback, `file` has an earlier one. On a
    #: follower, it may have a later one.
    version: int
    #: The serial of a later snapshot that may have been written; 0 if there is none.
    saving: int = 0
    #: The first and the last serial of the snapshots that were missing when the job continued.
    abandoned: tuple[int, int] = (0, 0)

    def has_abandoned(self, file: Path) -> bool:
        """Return whether this snapshot was missing when the job continued."""
        first, last = self.abandoned
        return first <= serial_of(file) <= last


def empty_record(folder: Path) -> Newest:
    """Return the record of a state directory before its first snapshot. No snapshot has its serial, which is 0."""
    return Newest(folder / f"{0:010}-{0:08}-{0:064}.safetensors", 0)


def read_newest(folder: Path) -> Newest | None:
    """Return the record of a state directory; None if it has none. Raises `OSError`."""
    return max(_records(folder).values(), default=None)


def usable_files(record: Newest | None, files: list[Path]) -> list[Path]:
    """Return the snapshots of the record's folder, without those that are abandoned.

    Raises:
        StateError: if they include neither the recorded snapshot nor a later one.
    """
    if record is None:
        return files
    files = [file for file in files if not record.has_abandoned(file)]
    check_not_missing(record, files)
    return files


def check_not_missing(record: Newest, files: Sequence[Path]) -> None:
    """Raise `StateError` unless the recorded snapshot or a later one is among the files."""
    if max(map(serial_of, files), default=0) >= serial_of(record.file):
        return
    advice = "create an empty file of that name: the job then falls back to the snapshot before it"
    if not any(tag_of(file) == tag_of(record.file) for file in files):
        advice = "restore a backup, or abandon the job: move the *.safetensors, *.log and newest-* files elsewhere"
    raise StateError(
        f"snapshot {record.file} is missing, and the job had saved version {record.version}; nothing was deleted. "
        f"Put the file back. If it is lost, {advice}"
    )


def write_newest(newest: Newest) -> None:
    """Replace the record in the snapshot's folder, which the caller must sync. Raises `OSError`."""
    first, last = newest.abandoned
    saving = f"-saving-{newest.saving}" if newest.saving else ""
    abandoned = f"-abandoned-{first}-{last}" if last else ""
    record = newest.file.with_name(f"newest-{newest.version}-{newest.file.stem}{saving}{abandoned}")
    # Copying one directory over another can leave several.
    old = [*_records(record.parent)]
    for extra in old[1:]:
        extra.unlink()
    if not old:
        create(record, PRIVATE_MODE).close()
    elif old[0] != record:
        disk.replace(old[0], record)


def remove_newest(folder: Path) -> None:
    """Remove the record from a folder, which the caller must sync. Raises `OSError`."""
    for record in _records(folder):
        record.unlink()


def _records(folder: Path) -> dict[Path, Newest]:
    records = {}
    for file in sorted(folder.iterdir()):
        if match := RECORD_NAME.fullmatch(file.name):
            version, stem, saving, first, last = match.groups(default="0")
            records[file] = Newest(folder / f"{stem}.safetensors", int(version), int(saving), (int(first), int(last)))
    return records
