"""Decides whether a job may start from scratch, which is allowed only if none of its training was ever saved."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from paramserver.server.storage.wal_reader import acknowledged, segments
from paramserver.wire.errors import StateError
from paramserver.wire.job.schema import Job


class UnusableState(StateError):
    """A job has saved updates that cannot be restored. It may continue from a client's copy, but never start over."""

    def __init__(self, job: Job, reason: str) -> None:
        place = "run directory" if job.program is None else "name"
        super().__init__(f"the job cannot continue: {reason}. To train from the beginning, choose a new {place}")


def check_fresh_start(folder: Path, tag: str, damaged: Mapping[Path, str]) -> None:
    """Refuse to start a job from scratch if parameters were saved but no readable snapshot holds them.

    Args:
        tag: identifies the job in file names.
        damaged: its snapshots that cannot be read, and why.

    Raises:
        StateError: if parameters or acknowledged gradients would be lost.
    """
    logs = segments(folder, tag)
    version = acknowledged(logs)
    if not damaged and not version:
        return
    problems = [*damaged.values()]
    if version:
        problems.append(f"the log holds acknowledged gradients up to version {version}, which need a snapshot")
    lines = [
        f"state directory {folder}: the job has no readable snapshot with parameters; nothing was deleted",
        *(f"  {each}" for each in problems),
        "restore the snapshot from a backup, or, to train again from the beginning, move these files away:",
        *(f"  {file}" for file in [*damaged, *(file for _, file in logs), *folder.glob("newest-*")]),
    ]
    raise StateError("\n".join(lines))
