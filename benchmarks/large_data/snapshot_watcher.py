"""Finds out from a server's status when it takes snapshots."""

from __future__ import annotations

import math
import time
from bisect import bisect
from typing import NamedTuple

from benchmarks.large_data.cluster import MeasuredCluster
from paramserver.client.connection.status import Status


class SeenSnapshot(NamedTuple):
    """A snapshot that began during training. Times are monotonic seconds."""

    began_at: float
    ended_at: float
    #: The rows of the largest table, shortly before the snapshot began.
    rows: int


class SnapshotWatcher:
    """Records the snapshots of a cluster's current job. Call `poll` several times a second."""

    def __init__(self, cluster: MeasuredCluster) -> None:
        self._cluster = cluster
        self._times: list[float] = []
        self._statuses: list[Status] = []
        #: The newest snapshot began no later than this.
        self._last_began_at = -math.inf
        self.snapshots: list[SeenSnapshot] = []
        #: The monotonic time from which the `seconds` of the job's history count.
        self.training_began_at = math.inf

    def poll(self) -> None:
        """Ask for the status. The age of the snapshot drops when a new one is on disk, and counts from its start."""
        asked_at = time.monotonic()
        status = self._cluster.status()
        now = time.monotonic()
        if not status.version:
            return
        self._times.append(now)
        self._statuses.append(status)
        self.training_began_at = min(self.training_began_at, now - status.seconds)
        began_at = now - status.snapshot_age_s
        # The server measured the age between `asked_at` and `now`, so a delayed reply cannot look like a new snapshot.
        if asked_at - status.snapshot_age_s <= self._last_began_at:
            return
        self._last_began_at = began_at
        index = bisect(self._times, began_at)
        if 0 < index < len(self._times) and self._statuses[index].version < status.total_steps:
            rows = max(self._statuses[index - 1].table_rows.values(), default=0)
            self.snapshots.append(SeenSnapshot(began_at, now, rows))

    def with_rows(self, rows: float) -> list[SeenSnapshot]:
        """Return the snapshots of a table with at least this many rows."""
        return [snapshot for snapshot in self.snapshots if snapshot.rows >= rows]
