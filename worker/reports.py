"""What a worker sends besides gradients: statistics of shards, the first θ, scores, and warnings."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from paramserver.system.linux.malloc import release_free_memory
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError
from paramserver.wire.job.schema import HELD_OUT, HeldOut, Job
from paramserver.wire.statistics.message_size import check_statistics
from paramserver.worker import user_warnings
from paramserver.worker.compute import GradientComputation
from paramserver.worker.exchange.exchange import Exchange
from paramserver.worker.exchange.initial import send_initial
from paramserver.worker.exchange.servers import Servers
from paramserver.worker.runner import Runner, Stopwatch


@dataclass(frozen=True, slots=True)
class Reporter:
    """Answers the assignments that do not ask for a gradient."""

    servers: Servers
    #: None until the job has a θ.
    exchange: Exchange | None
    computation: GradientComputation
    runner: Runner
    stopwatch: Stopwatch

    async def answer(self, assignments: Sequence[pb.Assignment], version: int) -> None:
        """Compute and send what each assignment asks for, at this version of θ."""
        self.runner.place([assignment.shard for assignment in assignments])
        await self._send_statistics([each for each in assignments if each.kind == pb.Assignment.KIND_STATISTICS])
        for assignment in assignments:
            if assignment.kind == pb.Assignment.KIND_VALIDATION:
                await self._send_scores(assignment, version)
            elif assignment.kind == pb.Assignment.KIND_INITIAL:
                await self._send_first_parameters(assignment)
            elif assignment.kind != pb.Assignment.KIND_STATISTICS:
                raise ProtocolError(f"the server assigned work of an unknown kind {assignment.kind}")

    async def _send_statistics(self, assignments: Sequence[pb.Assignment]) -> None:
        calls = [self.runner.in_thread(self.computation.shard_stats, assignment.shard) for assignment in assignments]
        results = await self.stopwatch.gather(calls)
        # The server must know what the shards have cost before it may move them.
        if (reading := self.runner.reading.pop_report()) is not None:
            await self.servers.send(pb.TrainRequest(heartbeat=pb.Heartbeat(reading=reading)))
        for assignment, (stats, moments) in zip(assignments, results, strict=True):
            stats.term = assignment.term
            flat = None if moments is None else moments.to_flat()
            check_statistics(stats, 0 if flat is None else flat.nbytes)
            await self.servers.send(pb.TrainRequest(shard_stats=stats), flat)

    async def _send_first_parameters(self, assignment: pb.Assignment) -> None:
        arrays = await self.runner.in_thread(self.computation.initial, assignment.shard)
        await send_initial(self.servers, assignment, self.computation.job, self.computation.tables, arrays)
        del arrays
        release_free_memory()

    async def _send_scores(self, assignment: pb.Assignment, version: int) -> None:
        if self.exchange is None:
            raise ProtocolError("the server assigned a validation without parameters")
        scores = pb.Scores(shard=assignment.shard, term=assignment.term, step=assignment.step)
        for split in scored_splits(self.computation.job):
            theta = self.exchange.theta
            if self.exchange.tables:
                keys = await self.runner.in_thread(self.computation.held_out_keys, split)
                theta, _ = await self.exchange.with_rows(assignment, keys)
            with self.stopwatch:
                serialised = await self.runner.in_thread(self.computation.scores, theta, split)
            scores.MergeFromString(serialised)
        await send_warnings(self.servers)
        scores.version = version
        await self.servers.send(pb.TrainRequest(scores=scores))


def scored_splits(job: Job) -> list[HeldOut]:
    """Return the data on which workers score θ. Without sites, the client scores the test data."""
    return [split for split in HELD_OUT if getattr(job.data, split) and (job.data.sites or split == "validation")]


async def send_warnings(servers: Servers) -> None:
    """Forward warnings from the user's code. Call this before sending anything that may end the job."""
    if notes := user_warnings.pop_new():
        await servers.send(pb.TrainRequest(heartbeat=pb.Heartbeat(notes=notes)))
