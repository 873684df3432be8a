"""The results of a server's earlier jobs, for clients that come back later."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace

from paramserver.server.controller.controller import Controller
from paramserver.server.engine import events as ev
from paramserver.server.jobs.followers import Followers
from paramserver.server.jobs.job_list import JobList
from paramserver.server.partition.export import Captured, chain_pieces, in_chunks, merge_pieces, stream
from paramserver.server.partition.selection import select_saved
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.parameters import Frozen
from paramserver.snapshots.snapshot import Snapshot, belongs_to
from paramserver.snapshots.transfer import chunks
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobFailed, JobLost
from paramserver.wire.job.methods import BUILT_IN, Methods, load_nothing
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import tables_to_proto
from paramserver.wire.tensors.partitions import Place

#: Seconds for which a result stays in memory, because a client first watches the job and then pulls its parameters.
KEPT_S = 60.0

#: Number of results that stay in memory.
KEPT_RESULTS = 2


class SavedResult(Controller):
    """An earlier job, as clients read it from its last snapshots, one for each partition.

    It never trains, so it has no store and needs none of the user's code, which may be gone by now.
    """

    def __init__(self, snapshots: Sequence[Snapshot]) -> None:
        super().__init__(replace(snapshots[0], parameters=None), {}, time.monotonic, 0, load_nothing)
        self._snapshots = snapshots
        self._parts = [snapshot.parameters for snapshot in snapshots if snapshot.parameters is not None]

    def _methods_of(self, job: Job) -> Methods:  # noqa: ARG002
        return BUILT_IN

    async def capture(self, best: bool = False, selection: pb.Selection | None = None) -> Captured:
        """Return the last θ, or the best one, see `Controller.capture`."""
        version = self.engine.validation.state.best_version
        parts = [part.best for part in self._parts if part.best is not None and part.best.version == version]
        if not best or len(parts) < len(self._parts):
            parts = [Frozen(self.engine.version, part.theta, part.tables) for part in self._parts]
        if selection is not None:
            seed, count = self.job.train.seed, len(parts)
            parts = [select_saved(part, Place(number, count), seed, selection) for number, part in enumerate(parts)]
        layout = pb.Layout(tensors=self._parts[0].layout.whole.to_proto())
        layout.tables.extend(tables_to_proto({name: contents.table for name, contents in parts[0].tables.items()}))
        tables = [merge_pieces([stream(part.tables[name]) for part in parts]) for name in parts[0].tables]
        return Captured(parts[0].version, layout, chain_pieces([in_chunks(part.theta) for part in parts]), tables)

    async def snapshot_chunks(self) -> AsyncIterator[pb.SnapshotChunk]:
        """Stream the snapshots."""
        for partition, snapshot in enumerate(self._snapshots):
            for chunk in chunks(snapshot, partition):
                yield chunk

    @property
    def table_rows(self) -> dict[str, int]:
        """Number of rows of each embedding table, by name."""
        return {name: sum(part.tables[name].keys.size for part in self._parts) for name in self._parts[0].tables}

    @property
    def removed_rows(self) -> int:
        """Number of rows that were removed from embedding tables."""
        return sum(contents.removed for part in self._parts for contents in part.tables.values())


class EarlierJobs:
    """Reads the last snapshots of earlier jobs from the servers' disks. Belongs to the event loop."""

    def __init__(self, directory: StateDirectory | None, followers: Followers, job_list: JobList) -> None:
        self._directory = directory
        self._followers = followers
        self._list = job_list
        self._results: dict[str, asyncio.Task[Controller]] = {}
        #: Results are read one at a time, so that asking for all of them does not fill the memory.
        self._reading = asyncio.Lock()

    def forget(self, job_id: str) -> None:
        """Forget a job that is starting again."""
        self._list.forget_end(job_id)
        self._results.pop(job_id, None)

    async def remove(self, job_id: str) -> None:
        """Remove the results with an id that a new job is about to get, so that they are never taken for its own.

        Raises:
            StateError: if that fails.
        """
        if self._directory is not None:
            await asyncio.get_running_loop().run_in_executor(None, self._directory.remove_finished, job_id)

    def reload(self, job_id: str) -> None:
        """Drop the result in memory, because the job has ended in another way now."""
        self._results.pop(job_id, None)

    async def snapshots(self, job_id: str) -> list[Snapshot]:
        """Return the last snapshots of an earlier job, one for each server; empty unless all have one of that version.

        Raises:
            Unreachable: while a follower is missing.
        """
        if self._directory is None or self._list.end_of(job_id) is None:
            return []
        own = await asyncio.get_running_loop().run_in_executor(None, self._directory.read_finished, job_id)
        self._followers.check()
        if own is None or own.parameters is None or own.job.server.partitions != 1 + len(self._followers.remotes):
            return []
        snapshots = [own]
        for remote in self._followers.remotes:
            part = await remote.finished(job_id)
            if part is None or not belongs_to(part.version, own.version, own.job):
                return []
            snapshots.append(part)
        return snapshots

    async def result(self, job_id: str) -> Controller:
        """Return an earlier job with its last parameters.

        Raises:
            JobFailed: if the parameters are not on the servers' disks.
            Unreachable: while a follower is missing.
        """
        loading = self._results.get(job_id)
        if loading is None:
            loading = self._results[job_id] = asyncio.create_task(self._load(job_id))
            loading.add_done_callback(lambda done: self._forget_later(job_id, done))
        # A client may time out before large parameters are read. Its next request then finds them in memory.
        return await asyncio.shield(loading)

    def _forget_later(self, job_id: str, done: asyncio.Task[Controller]) -> None:
        # Errors are not cached, because the next attempt may succeed.
        delay_s = 0.0 if done.cancelled() or done.exception() else KEPT_S
        asyncio.get_running_loop().call_later(delay_s, self._results.pop, job_id, None)
        for old in [name for name, task in self._results.items() if task.done()][:-KEPT_RESULTS]:
            del self._results[old]

    async def _load(self, job_id: str) -> Controller:
        record = self._list.get(job_id)
        if record is None or (end := record.end) is None:
            raise JobLost(f"job {job_id} is starting again")
        # A client that waits for a job must not continue it if it has failed or somebody has stopped it.
        gone = JobLost if end.status == "done" else JobFailed
        async with self._reading:
            snapshots = await self.snapshots(job_id)
        if not snapshots:
            lost = ", and the server no longer has its parameters" if record.steps or end.status == "done" else ""
            if lost and self._directory is None:
                lost += ", because it runs without --state"
            raise gone(f"job {record.name} {end}{lost}")
        if (state := snapshots[0].engine) is not None and state.phase == "done" != end.status:
            # It was to train further, and has ended while it waited for its turn.
            state = state.model_copy(update={"phase": "stopped", "cause": "request", "reason": end.reason})
            snapshots[0] = replace(snapshots[0], engine=state)
        controller = SavedResult(snapshots)
        if not controller.engine.ended:
            reason = end.reason
            if end.status != "failed":
                reason = f"the job {end}, but only version {controller.engine.version} of its parameters could be saved"
            controller.engine.handle(ev.Broken(reason, end.failure), time.monotonic())
        return controller
