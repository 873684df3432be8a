"""What clients read of a job, whether it is the current one or a result that was saved earlier."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass

from paramserver.server.controller import export
from paramserver.server.controller.controller import Controller
from paramserver.server.controller.history import History
from paramserver.server.controller.running_job import RunningJob
from paramserver.server.partition.export import Captured, chain_pieces, in_chunks, merge_pieces, stream
from paramserver.server.partition.selection import select_saved
from paramserver.server.storage.job_records import JobOutcome
from paramserver.snapshots.engine_state import EngineState
from paramserver.snapshots.parameters import Frozen, Parameters
from paramserver.snapshots.snapshot import Snapshot
from paramserver.snapshots.transfer import chunks
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady
from paramserver.wire.job.schema import Job
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.tensors.embeddings import tables_to_proto
from paramserver.wire.tensors.partitions import Place


@dataclass(frozen=True)
class SavedResult:
    """An earlier job, as it was last saved. Reading it needs none of the user's code, which may be gone by now."""

    job_id: str
    #: The settings as they were submitted.
    submitted: Job
    #: The settings with the last policy.
    job: Job
    #: The key to which the job belongs.
    owner: str
    outcome: JobOutcome
    state: EngineState
    history: History
    #: The last snapshot of each partition.
    snapshots: Sequence[Snapshot]

    @property
    def parameters(self) -> list[Parameters]:
        """The parameters of each partition."""
        return [snapshot.parameters for snapshot in self.snapshots if snapshot.parameters is not None]


AnyJob = RunningJob | SavedResult


def outcome_of(job: AnyJob) -> JobOutcome | None:
    """Return how a job has ended; None while it is running."""
    if isinstance(job, SavedResult):
        return job.outcome
    engine = job.engine
    return JobOutcome(engine.phase, engine.reason, engine.failure, engine.cause) if engine.ended else None


def statistics_of(job: AnyJob) -> tuple[pb.DatasetStats | None, Moments | None]:
    """Return the statistics and the moments of a job's data, as far as it has them."""
    if isinstance(job, SavedResult):
        return job.snapshots[0].stats, job.snapshots[0].moments
    if isinstance(job, Controller):
        return job.statistics.stats, job.statistics.moments
    return None, None


def applied_steps(job: AnyJob) -> tuple[int, ...]:
    """Return the number of steps of each shard that θ includes; empty if the job has failed or has no θ."""
    state = None
    if isinstance(job, Controller):
        state = job.engine.state(job.clock())
    elif isinstance(job, SavedResult) and job.outcome.status != "failed":
        state = job.state
    return () if state is None else tuple(shard.clock for shard in state.shards)


def history_after(job: AnyJob, step: int, validated_version: int) -> tuple[list[pb.Point], list[pb.Validation]]:
    """Return a job's next points and validations. With a write-ahead log, return only those that are durable."""
    points = job.history.after(step)
    validations = job.history.validations_after(validated_version)
    if isinstance(job, Controller) and job.wal is not None and not job.engine.ended:
        points = [point for point in points if point.version <= job.wal.visible_version]
        validations = [validation for validation in validations if validation.version <= job.wal.visible_version]
    return points, validations


async def read_parameters(job: AnyJob, best: bool = False, selection: pb.Selection | None = None) -> Captured:
    """Return a job's newest θ; with `best`, the best θ if there is one; with `selection`, only that part of θ.

    Raises:
        NotReady: if there are no parameters, or they may be incomplete.
    """
    if isinstance(job, SavedResult):
        return _saved_parameters(job, best, selection)
    if isinstance(job, Controller):
        return await export.capture(job, best, selection)
    raise NotReady(f"job {job.job_id} has no parameters on the server")


def _saved_parameters(result: SavedResult, best: bool, selection: pb.Selection | None) -> Captured:
    saved = result.parameters
    best_version = result.state.validation.best_version
    parts = [part.best for part in saved if part.best is not None and part.best.version == best_version]
    if not best or len(parts) < len(saved):
        parts = [Frozen(result.state.version, part.theta, part.tables) for part in saved]
    if selection is not None:
        seed = result.job.train.seed
        parts = [select_saved(part, Place(number, len(saved)), seed, selection) for number, part in enumerate(parts)]
    layout = pb.Layout(tensors=saved[0].layout.whole.to_proto())
    layout.tables.extend(tables_to_proto({name: contents.table for name, contents in parts[0].tables.items()}))
    tables = [merge_pieces([stream(part.tables[name]) for part in parts]) for name in parts[0].tables]
    return Captured(parts[0].version, layout, chain_pieces([in_chunks(part.theta) for part in parts]), tables)


def read_snapshots(job: AnyJob) -> AsyncIterator[pb.SnapshotChunk]:
    """Stream a job's newest state, as one snapshot for each partition.

    Raises:
        NotReady: if the job has no parameters, or is the current job and has failed.
    """
    if isinstance(job, SavedResult):
        return _saved_chunks(job)
    if isinstance(job, Controller):
        return export.snapshot_chunks(job)
    raise export.nothing_to_copy(job.engine.phase)


async def _saved_chunks(result: SavedResult) -> AsyncIterator[pb.SnapshotChunk]:
    for partition, snapshot in enumerate(result.snapshots):
        for chunk in chunks(snapshot, partition):
            yield chunk
