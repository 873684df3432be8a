"""Records which snapshot of a state directory is the newest that all servers have saved, so that its loss is noticed.

The record is the name of an empty file, `newest-<version>-<name of the snapshot without its suffix>`. It has no content
that could be damaged, and one rename changes it. It is written after the snapshot, so it can only be behind.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from paramserver.snapshots.files import tag_of
from paramserver.system import disk
from paramserver.system.new_files import PRIVATE_MODE, create
from paramserver.wire.errors import StateError

RECORD_NAME = re.compile(r"newest-(\d{1,20})-(\d{10}-[0-9a-f]{8}-[0-9a-f]{64})")


class Newest(NamedTuple):
    """The content of the record."""

    #: The snapshot, which must exist unless there is a later one.
    file: Path
    #: The newest version of θ that all servers have saved. After a fallback, `file` has an earlier one.
    version: int


def read_newest(folder: Path) -> Newest | None:
    """Return the record of a state directory; None if it has none. Raises `OSError`."""
    return max(_records(folder).values(), default=None)


def check_not_missing(record: Newest | None, files: Sequence[Path]) -> None:
    """Check that the recorded snapshot or a later one is among the snapshots of its folder, which are sorted.

    Raises:
        StateError: if it is not.
    """
    if record is None or any(file.name[:10] >= record.file.name[:10] for file in files):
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
    record = newest.file.with_name(f"newest-{newest.version}-{newest.file.stem}")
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
    matches = ((file, RECORD_NAME.fullmatch(file.name)) for file in sorted(folder.iterdir()))
    return {file: Newest(folder / f"{match[2]}.safetensors", int(match[1])) for file, match in matches if match}
