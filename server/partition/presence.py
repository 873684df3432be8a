"""The log lines that say when a worker joins, leaves or dies."""

from __future__ import annotations

import logging

from paramserver.server.partition.totals import Totals
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.logs import event

log = logging.getLogger(__name__)


class Presence:
    """Logs the events of one stream. Each `worker_joined` is followed by one `worker_left` or `worker_died`.

    Several places may notice the same end, such as an expired lease and then a broken connection. The first one counts.
    """

    def __init__(self, join: pb.Join, address: str, key: str, totals: Totals) -> None:
        self._name = join.worker
        self._where = f"{address} (host {join.host}, process {join.pid}, key {key})"
        self._fields: dict[str, str | float] = {
            "worker": join.worker,
            "host": join.host,
            "pid": join.pid,
            "address": address,
            "key": key,
        }
        self._totals = totals
        self._is_present = False
        #: The worker was declared dead, but its stream is open, so it may return.
        self.is_silent = False

    def joined(self) -> None:
        """Log that the worker has joined, or has returned from silence."""
        again = " again" if self.is_silent else ""
        self._is_present = True
        self.is_silent = False
        extra = event("worker_joined", **self._fields)
        log.info("worker %s joined%s from %s", self._name, again, self._where, extra=extra)

    def left(self, reason: str) -> None:
        """Log that the worker or the server has ended the stream on purpose."""
        self._log_end(logging.INFO, "left", reason)

    def died(self, reason: str) -> None:
        """Log that the stream has ended without notice."""
        if self._is_present:
            self._totals.deaths += 1
        self._log_end(logging.WARNING, "died", reason)

    def fell_silent(self, silent_s: float) -> None:
        """Log that the worker's lease has expired."""
        if self._is_present:
            self.died(f"it was silent for {silent_s:.1f} s")
            self.is_silent = True

    def _log_end(self, level: int, verb: str, reason: str) -> None:
        if self._is_present:
            extra = event(f"worker_{verb}", **self._fields, reason=reason)
            log.log(level, "worker %s at %s %s: %s", self._name, self._where, verb, reason, extra=extra)
        self._is_present = self.is_silent = False
