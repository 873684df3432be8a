"""The statistics of one job's data: collected from its shards, sent to its workers, and extended by warnings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from paramserver.server.controller.statistics.data_statistics import CollectedStats, with_warnings
from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.partition.worker_session import Session
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError, failure_kind
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Phase
from paramserver.wire.limits import MAX_STATISTICS_BYTES
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.transport.framing import encode


class JobStatistics:
    """What a job knows about its data. `stats` and `moments` are None until all shards have reported."""

    def __init__(self, stats: pb.DatasetStats | None = None, moments: Moments | None = None) -> None:
        #: Replaced and never modified, so that a reader can detect a change by identity.
        self.stats = stats
        self.moments = moments
        self._collected = CollectedStats()
        #: Holds the engine's notes until `stats` exists.
        self._early_notes = pb.DatasetStats()

    def receive(self, worker: str, stats: pb.ShardStats, payload: memoryview, job: Job, engine: Engine) -> ev.Event:
        """Check and keep the statistics of a shard, and return the event for the engine."""
        is_expected = engine.phase is Phase.STATISTICS and engine.check(worker, stats.shard, stats.term, 0) is None
        nbytes = stats.ByteSize() + payload.nbytes
        shards = job.data.shards
        if is_expected and nbytes * shards > MAX_STATISTICS_BYTES:
            reason = f"the statistics of a shard take {nbytes:,} bytes, which is too much for shards = {shards}"
            return ev.Broken(f"{reason}: use at most shards={MAX_STATISTICS_BYTES // nbytes}", "job")
        return self._collected.receive(worker, stats, payload, job.data.needs_moments, is_expected)

    def combine(self, job: Job, engine: Engine, sessions: Mapping[str, Session]) -> ev.Broken | None:
        """Combine the statistics of all shards and send them to the workers; return an event if they do not match."""
        sites = [site.name for site in engine.sites.chosen]
        for note in self._collected.notes_on_order(job):
            self.add_note(note)
        try:
            stats, self.moments = self._collected.combine(job.data.needs_moments, job.data.max_categories, sites)
        except DataError as error:
            return ev.Broken(str(error), failure_kind(error))
        self.stats = with_warnings(stats, self._early_notes.notes, key=str)
        # Send the statistics before any work, so that all workers encode their shards in parallel.
        for name, session in sessions.items():
            if name in engine.workers and not engine.workers[name].failure:
                self.send_once(session)
        return None

    def send_once(self, session: Session) -> None:
        """Send a worker the combined statistics, unless it has them."""
        if self.stats is not None and not session.knows_stats:
            session.knows_stats = True
            flat = None if self.moments is None else self.moments.to_flat()
            session.send(encode(pb.TrainResponse(stats=self.stats), flat))

    def add_warnings(self, warnings: Sequence[str]) -> None:
        """Add warnings from the user's code to the notes. Warnings that differ only in digits count as one."""
        if warnings and self.stats is not None:
            self.stats = with_warnings(self.stats, warnings)

    def add_note(self, text: str) -> None:
        """Add a note from the engine. Deduplicate by exact text, since site names often differ only in digits."""
        if self.stats is None:
            self._early_notes = with_warnings(self._early_notes, [text], key=str)
        else:
            self.stats = with_warnings(self.stats, [text], key=str)
