"""Restarts processes that have died, a limited number of times and with growing pauses."""

from __future__ import annotations

import logging
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from paramserver.client.local.process import LocalProcess

log = logging.getLogger(__name__)

#: Default limit for the restarts of one process.
MAX_RESTARTS = 5

FIRST_PAUSE_S = 0.1
LONGEST_PAUSE_S = 1.0


class Supervisor:
    """Restarts local processes, and reports each restart as a warning and in a file.

    Args:
        log: the file, in an existing directory.
        restarts: maximum number of restarts of each process.
    """

    def __init__(self, log: Path, restarts: int = MAX_RESTARTS) -> None:
        self._log = log
        self._restarts = restarts
        #: Restarts so far, by the name of the process.
        self._counts = Counter[str]()
        #: Time of the next restart of each dead process.
        self._due: dict[str, float] = {}

    def keep_running(self, member: LocalProcess) -> bool:
        """Restart the process if it is dead and its pause is over. Return False if it has died too often."""
        if member.alive:
            return True
        name, count, now = member.name, self._counts[member.name], time.monotonic()
        if count >= self._restarts:
            return False
        if name not in self._due:
            self._due[name] = now + min(FIRST_PAUSE_S * 2**count, LONGEST_PAUSE_S)
            message = f"{member.exit_reason()}; it will be restarted ({count + 1} of {self._restarts})"
            log.warning("%s", message)
            # The process is restarted even if the disk is full.
            with suppress(OSError), self._log.open("a", encoding="utf-8") as file:
                file.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {message}\n{member.exit_report()}\n")
        if now >= self._due[name]:
            del self._due[name]
            self._counts[name] += 1
            member.start_again()
        return True
