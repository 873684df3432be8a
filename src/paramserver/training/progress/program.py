"""Logs the progress of a launched program. A live view would overwrite the program's own output."""

from __future__ import annotations

import logging
import time

from paramserver.client.connection.internal import InternalClient
from paramserver.client.connection.status import Status
from paramserver.client.progress.terminal import LineSchedule, progress_line
from paramserver.client.progress.view import View

log = logging.getLogger(__name__)

_POLL_INTERVAL_S = 1.0
#: The caller also passes on output and restarts processes, so it must not wait long for a busy or dead server.
_TIMEOUT_S = 0.5


class ProgressLog:
    """Logs the progress line that `watch` prints when piped. The ranks report warnings and waits themselves."""

    def __init__(self, client: InternalClient) -> None:
        self._client = client
        self._view = View()
        self._schedule = LineSchedule()
        self._polled_at = time.monotonic()

    def poll(self) -> Status | None:
        """Log a line if one is due, and return the status if a new one was fetched. Call this often."""
        if time.monotonic() < self._polled_at + _POLL_INTERVAL_S:
            return None
        status = self._client.status_if_answering(_TIMEOUT_S)
        self._polled_at = time.monotonic()
        # Ranks may take long to load their data, which must not count towards the speed.
        if status is None or status.state != "train" or not (status.version and status.workers):
            return status
        self._view = self._view.after(status)
        if self._schedule.is_due(self._view):
            self._schedule.record(self._view)
            log.warning("%s", progress_line(self._view))
        return status
