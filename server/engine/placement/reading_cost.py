"""What it costs to read a shard, and how long reading waits for workers that are about to join.

Workers report their reading times. If shards turn out to be expensive, three rules keep them from being read twice:

1. A shard that its holder has read moves only to a worker that has read it too, unless `payback` approves.
2. A worker that returns gets back the shards that it has read.
3. While a worker is starting or may be reconnecting, the others do not begin to read further shards.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

#: Shards that are read faster than this move freely.
EXPENSIVE_S = 0.1

#: The longest wait for a worker that is starting or may be reconnecting.
MAX_WAIT_S = 15.0

#: The time that a worker usually needs to reconnect.
RECONNECT_S = 2.0

#: Stands for the workers that a restarted server has not heard from yet. No worker has this name.
UNKNOWN_WORKERS = ""


class ReadingCost:
    """The reading time of a job's shards, and the workers that are expected to join."""

    def __init__(self) -> None:
        #: The longest time that a shard has taken, in consecutive jobs on this data. Shorter times may be cache hits.
        self.shard_s = 0.0
        #: Suspends rule 1 until the shards are balanced.
        self.is_approved = False
        #: When the wait for each absent worker ends.
        self._expected_until: dict[str, float] = {}

    @property
    def is_expensive(self) -> bool:
        """Whether the rules of this module apply."""
        return self.shard_s >= EXPENSIVE_S

    def record(self, shard_s: float) -> None:
        """Note that reading a shard has taken at least this long."""
        self.shard_s = max(self.shard_s, shard_s)

    def expect_start(self, name: str, now: float) -> None:
        """Wait for a worker whose process is starting. Repeated calls do not extend the wait."""
        self._expected_until.setdefault(name, now + MAX_WAIT_S)

    def expect_return(self, name: str, now: float) -> None:
        """Wait for a worker that has read shards, for about as long as it would take to read one again."""
        if self.is_expensive:
            self._expected_until.setdefault(name, now + min(RECONNECT_S + self.shard_s, MAX_WAIT_S))

    def cancel_wait(self, name: str) -> None:
        """End the wait for a worker."""
        self._expected_until.pop(name, None)

    def expected_count(self, now: float) -> int:
        """Return the number of workers that are still worth waiting for."""
        return sum(now < until for until in self._expected_until.values()) if self._expected_until else 0
