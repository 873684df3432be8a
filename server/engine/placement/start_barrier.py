"""Holds a new program with `updates` back until all ranks have connected, because the first could make all updates.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math

from paramserver.server.engine import events as ev
from paramserver.server.engine.context import EventContext
from paramserver.server.engine.placement.ranks import name_ranks
from paramserver.wire.job.program import waits_for_ranks
from paramserver.wire.job.schema import Job

#: The longest time for which a rank waits for the others.
START_TIMEOUT_S = 60.0


class StartBarrier:
    """The ranks that a job still waits for before its first step. A restored job waits for none."""

    def __init__(self, job: Job, is_new: bool, context: EventContext) -> None:
        self._context = context
        #: The ranks that have never connected; empty once training may begin.
        self.missing = set(range(job.data.shards)) if is_new and waits_for_ranks(job) else set()
        self._deadline = math.inf

    def on_join(self, joined: ev.Joined, is_only_worker: bool) -> None:
        """Note that a rank has connected."""
        self.missing -= joined.allowed_shards or set()
        # The job's owner may have created it and left, long before the ranks start.
        if is_only_worker:
            self._deadline = self._context.now + START_TIMEOUT_S

    def on_tick(self, has_workers: bool) -> None:
        """Stop waiting if the time is up."""
        if self.missing and has_workers and self._context.now >= self._deadline:
            names = name_ranks(sorted(self.missing))
            self._context.effects.append(
                ev.Warn(f"{names} did not connect within {START_TIMEOUT_S:g} s, so the others begin")
            )
            self.missing.clear()
