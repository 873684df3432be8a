"""The saved states of users' loops. The server stores their bytes and never reads them.

Each run has one file: a line of JSON that describes the state, and then the state. A new file replaces the old one only
when it is complete and on disk.
"""

from __future__ import annotations

import hashlib
import json
import logging
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from paramserver.system.new_files import PRIVATE, atomically
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.job.schema import Job
from paramserver.wire.security.named_keys import ROOT

log = logging.getLogger(__name__)

#: The states of this many runs are kept.
KEPT = 5

_LONGEST_LINE = 1024


class SavedState(NamedTuple):
    """Describes a state."""

    #: The number of rounds that it includes.
    round: int
    #: The loop had ended.
    is_last: bool
    #: A hash of its values, in hexadecimal. Only processes compute and compare it.
    digest: str


class LoopStates:
    """The newest state of each run, by the name that `state_name` gives it.

    Args:
        state: the server's state directory; None: states are kept in a temporary folder until `close`.
    """

    def __init__(self, state: Path | None) -> None:
        self._folder = None if state is None else state / "loops"
        self._temporary: TemporaryFolder | None = None

    def _file(self, name: str) -> Path:
        if self._folder is None:
            self._temporary = TemporaryFolder()
            self._folder = self._temporary.path
        return self._folder / f"{name}.state"

    def newest(self, name: str) -> SavedState | None:
        """Describe the state of a run; None if there is none."""
        if (opened := self.open(name)) is None:
            return None
        opened[1].close()
        return opened[0]

    def open(self, name: str) -> tuple[SavedState, BinaryIO] | None:
        """Return the state of a run and an open file with its bytes, which later states do not change."""
        try:
            file = self._file(name).open("rb")
        except FileNotFoundError:
            return None
        try:
            return SavedState(**json.loads(file.readline(_LONGEST_LINE))), file
        except (ValueError, TypeError):
            file.close()
            log.error("%s is damaged; the run starts from its beginning unless one of its processes lives", file.name)
            return None

    def writing(self, name: str) -> AbstractContextManager[BinaryIO]:
        """Return a context for the next file of a run, which must begin with `first_line`.

        Raises:
            OSError: if it cannot be written.
        """
        file = self._file(name)
        file.parent.mkdir(mode=0o700, exist_ok=True)
        others = sorted({*file.parent.glob("*.state")} - {file}, key=lambda each: each.stat().st_mtime, reverse=True)
        for old in others[KEPT - 1 :]:
            with suppress(OSError):
                old.unlink()
        return atomically(file, PRIVATE)

    def close(self) -> None:
        """Remove the temporary folder, if there is one."""
        if self._temporary is not None:
            self._temporary.remove()


def state_name(job: Job, key: str) -> str:
    """Return the name of a loop's state. Colleagues with different keys who run the same script get different ones."""
    return job.loop_name if key == ROOT else f"{job.loop_name}-{hashlib.sha256(key.encode()).hexdigest()[:16]}"


def first_line(state: SavedState) -> bytes:
    """Return the description with which the file of a state begins."""
    return json.dumps(state._asdict()).encode() + b"\n"
