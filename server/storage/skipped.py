"""Keeps the snapshots that a fallback has skipped, in a folder `skipped-<hash of the job id>` for each job.

No server reads them again. They are there for the operator, who may be able to repair the damaged one.
"""

from __future__ import annotations

import hashlib
import logging
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from paramserver.snapshots.files import snapshot_files
from paramserver.system import disk

log = logging.getLogger(__name__)

#: A server keeps this many skipped snapshots across all jobs. The oldest are deleted first.
KEPT_SKIPPED = 4

SKIPPED_NAME = re.compile(r"skipped-[0-9a-f]{8}")


def move_aside(state: Path, job_id: str, files: Sequence[Path]) -> None:
    """Move snapshots of a job out of a state directory, durably. Raises `OSError`."""
    folder = _folder_of(state, job_id)
    folder.mkdir(mode=0o700, exist_ok=True)
    disk.sync_folder(state)
    for file in files:
        disk.replace(file, folder / file.name)
        log.warning("the job does not continue from snapshot %s, which is now in %s", file.name, folder)
    disk.sync_folder(folder)
    disk.sync_folder(state)
    for file in skipped_files(state)[:-KEPT_SKIPPED]:
        with suppress(OSError):
            file.unlink()
            # This fails unless the folder is empty.
            file.parent.rmdir()


def skipped_files(state: Path) -> list[Path]:
    """Return the skipped snapshots of all jobs, oldest first. Raises `OSError`."""
    folders = (entry for entry in state.iterdir() if SKIPPED_NAME.fullmatch(entry.name))
    return sorted((file for folder in folders for file in snapshot_files(folder)), key=lambda file: file.name)


def remove_skipped(state: Path, job_id: str) -> None:
    """Remove the skipped snapshots of a job, durably. Raises `OSError`."""
    folder = _folder_of(state, job_id)
    if not folder.is_dir():
        return
    for file in snapshot_files(folder):
        file.unlink()
    disk.sync_folder(folder)
    with suppress(OSError):
        folder.rmdir()


def _folder_of(state: Path, job_id: str) -> Path:
    # A job id is not safe as a file name.
    return state / f"skipped-{hashlib.sha256(job_id.encode()).hexdigest()[:8]}"
