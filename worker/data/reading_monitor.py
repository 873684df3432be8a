"""Collects the progress of a worker's reading, for its heartbeats and its log."""

from __future__ import annotations

import logging
import threading
import time

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.reading import READING
from paramserver.wire.progress import ProgressLines, ReadProgress

log = logging.getLogger(__name__)

#: Smaller passes are not timed. If they are slow, the cause is an import or a busy machine.
MIN_TIMED_BYTES = 1 << 20


class ReadingMonitor:
    """Observes the threads that read data, or that wait for a process which does."""

    def __init__(self) -> None:
        #: False at a site and in a private job.
        self.discloses_sizes = False
        #: The longest reading time of any turn.
        self.longest_s = 0.0
        #: Guards the attributes below.
        self._lock = threading.Lock()
        #: The latest pass of each thread; empty when all are over.
        self._passes: dict[int, ReadProgress] = {}
        self._began_at: float | None = None
        self._turn_s = 0.0
        self._has_advanced = False
        self._server_expects_end = False
        self._log_progress = ProgressLines(log.info)

    def begin_turn(self) -> None:
        """Start timing a new turn. Nothing is being read at this point."""
        self._passes.clear()
        self._began_at = None
        self._turn_s = 0.0

    def observe(self, progress: ReadProgress) -> None:
        """Record the progress of the calling thread."""
        if progress.activity != READING:
            # A server in the same process is copying its tables.
            return
        with self._lock:
            if progress.total_bytes >= MIN_TIMED_BYTES:
                now = time.monotonic()
                if self._began_at is None:
                    self._began_at = now
                self._turn_s = now - self._began_at
                self.longest_s = max(self.longest_s, self._turn_s)
            self._has_advanced = True
            self._passes[threading.get_ident()] = progress
            total = self._total()
            if total.done_bytes == total.total_bytes:
                self._passes.clear()
            # The log is sent to the server too.
            self._log_progress(total, self.discloses_sizes)

    @property
    def is_reading(self) -> bool:
        """Whether a pass is under way."""
        return bool(self._passes)

    def pop_report(self) -> pb.Reading | None:
        """Return a report if reading has advanced since the last one. Small passes that are over need none."""
        with self._lock:
            is_notable = self.is_reading or self._turn_s > 0 or self._server_expects_end
            if not (self._has_advanced and is_notable):
                return None
            self._has_advanced = False
            self._server_expects_end = self.is_reading
            report = pb.Reading(reading_s=self._turn_s, finished=not self.is_reading)
            if self.discloses_sizes:
                report.done_bytes, report.total_bytes, _ = self._total()
            return report

    def _total(self) -> ReadProgress:
        passes = self._passes.values()
        return ReadProgress(sum(each.done_bytes for each in passes), sum(each.total_bytes for each in passes))
