"""Counts the situations that a run has been in, to show that the simulation reaches them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any
from unittest.mock import patch

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.follower.follower import Follower
from paramserver.server.jobs.durability import rollback
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.partition.embeddings import rows
from paramserver.server.partition.embeddings.rows import EmbeddingTable
from paramserver.server.partition.worker_session import Session
from paramserver.server.storage.job_folder import JobFolder, Written
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.wire.errors import Unreachable
from tests.simulation.table import Rows
from tests.simulation.views import ObservedView

#: These are so common that a few hundred ordinary seeds must reach each of them.
LIFE_SITUATIONS = (
    "a job waits in the queue",
    "a job is resumed",
    "a job is extended",
    "a request to start a job is refused",
)

#: Situations in which a store changes.
STORE_SITUATIONS = (
    "θ changes while a snapshot is written",
    "rows change while a snapshot is written",
    "rows are evicted",
    "rows are evicted while a snapshot is written",
    "a snapshot reads rows that have changed since",
    "a client reads rows that have changed since",
    "rows change after a reader has sorted them",
    "a view is read after an eviction",
    "old rows are read from the undo file",
)

#: Situations in which servers save or restore a job.
RECOVERY_SITUATIONS = (
    "a snapshot is cancelled",
    "older snapshots are checked",
    "a continued job takes over its tables",
)

SITUATIONS = (
    "a sum counts",
    "a worker has several processes",
    "several sums come in one message",
    "a sum is refused",
    "a sum is partly a duplicate",
    "a stream ends in the middle of a sum",
    "sums overlap on a follower",
    "a switch takes a sum back",
    "a validation lacks a site",
    "workers trade shards",
    "shards move by speed",
    "shards are taken over within a round",
    *LIFE_SITUATIONS,
    *STORE_SITUATIONS,
    "old rows are read that the disk had no room for",
    *RECOVERY_SITUATIONS,
)


class Situations:
    """How often one run has been in each of `SITUATIONS`."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        #: The sessions that are receiving a sum, by server.
        self._receiving: dict[int, list[Session]] = {}
        self._overlapping: set[int] = set()

    def engine_class(self) -> type[Engine]:
        """Return the real engine, observed."""
        situations = self

        class ObservedEngine(Engine):
            def handle(self, event: ev.Event, now: float) -> list[ev.Effect]:
                situations._before(self, event)
                effects = super().handle(event, now)
                situations._after(event, effects)
                return effects

        return ObservedEngine

    @contextmanager
    def watching(self, broken: list[str]) -> Iterator[None]:
        """Observe the views, the snapshots and the recovery of all servers. Views add their violations to `broken`."""
        counts = self.counts
        write_pending = JobFolder.write_pending
        reuse_rows_of = EmbeddingTable.reuse_rows_of
        local_ranges = rollback._local_ranges

        def count_cancellation(*arguments: Any, **keywords: Any) -> Written:
            try:
                return write_pending(*arguments, **keywords)
            except Unreachable as error:
                counts["a snapshot is cancelled"] += "cancelled" in str(error)
                raise

        def count_takeover(table: EmbeddingTable, other: EmbeddingTable) -> None:
            store = other._store
            reuse_rows_of(table, other)
            counts["a continued job takes over its tables"] += table._store is store

        def count_check(controller: Any, directory: StateDirectory, checks_all: bool) -> Any:
            counts["older snapshots are checked"] += checks_all
            return local_ranges(controller, directory, checks_all)

        with (
            patch.object(rows, "CopyOnWriteView", type("View", (ObservedView,), {"counts": counts, "broken": broken})),
            patch.object(JobFolder, "write_pending", count_cancellation),
            patch.object(EmbeddingTable, "reuse_rows_of", count_takeover),
            patch.object(rollback, "_local_ranges", count_check),
        ):
            yield

    def _before(self, engine: Engine, event: ev.Event) -> None:
        match event:
            case ev.SettingsChanged():
                self.counts["a switch takes a sum back"] += sum(bool(c.summed_with) for c in engine.barrier.pushes)
            case ev.Pushed(gradients):
                self.counts["several sums come in one message"] += len(gradients) > 1 and bool(gradients[0].summed_with)
                for c in gradients:
                    counted = {each.step < engine.clocks[each.shard] for each in (c, *c.summed_with)}
                    self.counts["a sum is partly a duplicate"] += len(counted) > 1

    def _after(self, event: ev.Event, effects: list[ev.Effect]) -> None:
        for effect in effects:
            match effect:
                case ev.Apply():
                    self.counts["a sum counts"] += sum(bool(c.summed_with) for c in effect.gradients)
                case ev.Refuse() if isinstance(event, ev.Pushed):
                    self.counts["a sum is refused"] += any(
                        c.summed_with and c.shard == effect.shard for c in event.gradients
                    )
                case ev.Revoke():
                    self.counts["workers trade shards"] += "can add it" in effect.reason
                case ev.Warn():
                    self.counts["a validation lacks a site"] += "when the model was scored" in effect.text
                case ev.Rebalanced() if isinstance(event, ev.Tick):
                    self.counts["shards are taken over within a round"] += 1
                case ev.Rebalanced():
                    self.counts["shards move by speed"] += 1
        self.counts["a worker has several processes"] += isinstance(event, ev.Joined) and event.processes > 1

    def note_update(self, is_writing: bool, before: Rows, after: Rows) -> None:
        """Observe an update of a server, which may be writing a snapshot."""
        evicts = after.evicted > before.evicted
        self.counts["θ changes while a snapshot is written"] += is_writing
        self.counts["rows change while a snapshot is written"] += is_writing and after != before
        self.counts["rows are evicted"] += evicts
        self.counts["rows are evicted while a snapshot is written"] += is_writing and evicts

    def look(self, number: int, jobs: JobManager | Follower) -> None:
        """Observe a server after one of its events."""
        sessions = list(jobs.sessions.values())
        ended = [session for session in self._receiving.get(number, ()) if session not in sessions]
        self.counts["a stream ends in the middle of a sum"] += len(ended)
        self._receiving[number] = [each for each in sessions if each.push is not None and each.push.header.summed_with]
        if isinstance(jobs, Follower) and jobs.runner is not None:
            if not any(
                first + count > after for (first, count), (after, _) in pairwise(sorted(jobs.runner.engine._held))
            ):
                self._overlapping.discard(number)
            elif number not in self._overlapping:
                self._overlapping.add(number)
                self.counts["sums overlap on a follower"] += 1
