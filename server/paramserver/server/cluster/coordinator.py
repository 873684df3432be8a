"""The coordinator of several servers: connects to the followers, and brings all servers to one version.

If a server is lost, the coordinator disconnects the workers and starts over: all servers roll back to the newest
version that they can all restore. So recovery works the same way, whichever server died.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import time
from collections.abc import Sequence

from paramserver.server.cluster.coordinator_run import CoordinatorRun
from paramserver.server.cluster.follower_client import FollowerClient, fail
from paramserver.server.engine import events as ev
from paramserver.server.job.checkpointer import Checkpointer
from paramserver.server.job.job_manager import JobManager
from paramserver.server.job.recovery import replayed
from paramserver.server.job.run import Run
from paramserver.server.storage.snapshot import Snapshot
from paramserver.server.storage.state_directory import Reach, Saved, StateDirectory
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady, ParamserverError, StateError, Unreachable
from paramserver.wire.job import Job
from paramserver.wire.parameter_partitions import Place, parts_of

log = logging.getLogger(__name__)

FIRST_PAUSE_S = 0.05
LONGEST_PAUSE_S = 1.0


class CoordinatorCheckpointer(Checkpointer):
    """Takes snapshots of the same version on all servers, one snapshot at a time."""

    _run: CoordinatorRun

    #: Another snapshot became due while one was being written.
    _again = False
    #: The job as of the last snapshot.
    _taken_job: Job | None = None

    def _take(self) -> asyncio.Future[Saved]:
        if self._pending is not None:
            self._again = True
            return self._pending
        self._taken = (self._run.engine.version, self._run.engine.phase)
        self._pending = pending = asyncio.ensure_future(self._save_everywhere())
        taken_at = asyncio.get_running_loop().time()
        pending.add_done_callback(lambda done: self._note_and_repeat(done, taken_at))
        return pending

    def _note_and_repeat(self, done: asyncio.Future[Saved], taken_at: float) -> None:
        self._note(done, taken_at)
        if self._again and done.exception() is None:
            self._again = False
            if self._is_due() or self._run.job is not self._taken_job:
                self._take()

    async def _save_everywhere(self) -> Saved:
        async def begin() -> tuple[Snapshot, list[asyncio.Future[pb.FollowResponse]]] | None:
            if self._run.engine.phase == "failed":
                # A snapshot of a failed job has no parameters, and would replace snapshots that do.
                return None
            there = await self._run.save_on_followers()
            self._taken = (self._run.engine.version, self._run.engine.phase)
            self._taken_job = self._run.job
            snapshot = self._run.snapshot()
            if self._wal is not None:
                self._wal.snapshot_begun()
            return snapshot, there

        try:
            begun = await self._run.between_events(begin)
            if begun is None:
                raise StateError("the job has failed; its earlier snapshots stay")
            snapshot, there = begun
            for answer in there:
                report = (await answer).saved
                if report.error:
                    raise StateError(f"a follower could not write it: {report.error}")
            # The coordinator writes last, so any snapshot that it has exists on all servers.
            loop = asyncio.get_running_loop()
            saved = await loop.run_in_executor(self._thread, self._directory.save, snapshot, self._run.common)
        except StateError:
            raise
        except ParamserverError as error:
            raise StateError(f"snapshot on several servers: {error}") from None
        self._run.common = snapshot.version
        return saved._replace(theta_sha256="")


def newest_common(reaches: Sequence[Sequence[tuple[int, int]]]) -> int | None:
    """Return the newest version that every server can restore; None if there is none.

    `reaches` lists, for each server, the ranges of versions that it can restore from its snapshots and logs.
    """
    ends = {end for ranges in reaches for pair in ranges for end in pair}
    common = (v for v in ends if all(any(first <= v <= last for first, last in ranges) for ranges in reaches))
    return max(common, default=None)


class Coordinator(JobManager):
    """The job manager of partition 0; `peers` are the addresses of the followers in order."""

    run: CoordinatorRun | None
    _checkpointer_class = CoordinatorCheckpointer

    def __init__(self, peers: Sequence[str], directory: StateDirectory | None = None) -> None:
        self._peers = peers
        self._clients: list[FollowerClient] = []
        #: All servers are connected and at one version, so workers may join.
        self._is_open = False
        self._why_not = "the other servers have not been reached yet"
        #: Describes a job that followers keep and this server does not have.
        self._left_over = ""
        self._phase = ""
        self._working: asyncio.Task[None] | None = None
        #: Receives the error that ends the run's `work` task.
        self._trouble: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        super().__init__(directory, Place(0, len(peers) + 1))

    async def lead(self) -> None:
        """Connect to the followers and lead them until cancelled; reconnect if one is lost."""
        pause_s, said = FIRST_PAUSE_S, ""
        while True:
            began = time.monotonic()
            try:
                await self._lead_once()
            except ParamserverError as error:
                self._why_not = str(error)
            pause_s = FIRST_PAUSE_S if time.monotonic() - began > LONGEST_PAUSE_S else min(2 * pause_s, LONGEST_PAUSE_S)
            if self._why_not != said:
                said = self._why_not
                log.warning("%s; trying to reach all servers again", said)
            self._publish_change()
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.0))

    async def _lead_once(self) -> None:
        """Lead the followers until one is lost."""
        self.cluster = os.urandom(8)
        self._trouble = asyncio.get_running_loop().create_future()
        clients = [
            FollowerClient(a, n, self.place.partitions, self._take_report) for n, a in enumerate(self._peers, start=1)
        ]
        self._clients = clients
        lost: ParamserverError = Unreachable("the server is shutting down")
        try:
            followings = await asyncio.gather(*(client.open(self.cluster) for client in clients))
            await self._resume_everywhere(followings)
            self._is_open = True
            log.info("leads %s", ", ".join(client.name for client in clients))
            self._after_event()
            troubles = [*(client.broken for client in clients), self._trouble]
            await asyncio.wait(troubles, return_when=asyncio.FIRST_COMPLETED)
            for ended in troubles:
                if ended.done():
                    await ended
        except ParamserverError as error:
            lost = Unreachable(str(error))
            raise
        finally:
            self._is_open = False
            if self._working is not None:
                self._working.cancel()
            if self.run is not None:
                self.run.abandon(lost)
            self.end_streams()
            for client in clients:
                await client.close()

    async def _resume_everywhere(self, followings: Sequence[pb.Following]) -> None:
        """Continue the job from the newest version that all servers can restore."""
        before = self.run
        if before is None:
            self._left_over = self._describe_left_over(followings)
            return
        if self._checkpointer is not None:
            await self._checkpointer.drop()
            self._checkpointer = None
        own = await self._kept(before.job_id)
        reaches = [[(found.version, found.last) for found in own]]
        for following in followings:
            # Compared by id, since servers of different releases may write the same job with different keys.
            is_same = following.job_id == before.job_id
            reaches.append(list(zip(following.versions, following.reaches, strict=True)) if is_same else [])
        version = newest_common(reaches)
        # The coordinator writes last, so each of its snapshots once existed on all servers. If the end of the job was
        # not announced, it may not have been saved anywhere.
        is_kept = before.engine.phase == "failed" or any(found.phase != "train" for found in own[:1])
        if version is None and before.engine.ended and is_kept:
            reason = self._describe_missing(before.job_id, reaches)
            log.error("job %s has ended, but its parameters cannot be read: %s", before.job_id, reason)
            before.abandon(NotReady(reason))
            return
        if version is None and before.engine.phase in ("train", "done", "stopped"):
            kept = self._directory is not None and before.job.server.durability != "none"
            if not kept:
                reason = f"{self._why_not}; nothing of the job is kept, so it cannot continue"
                before.engine.handle(ev.Broken(reason), time.monotonic())
                before.abandon(NotReady(f"the parameters of job {before.job_id} are gone with a server"))
                return
            if own:
                # The coordinator writes last, so every server had this version on its disk.
                raise StateError(self._describe_missing(before.job_id, reaches))
            log.warning("job %s starts again: no snapshot of it was on the disks of all servers yet", before.job_id)
        run = self._new_run(before.job_id, before.submitted)
        # Keep a policy change that was made before the first θ.
        beginning = Snapshot(before.job_id, before.submitted, train=before.job.train, submitted_by=before.submitted_by)
        if version is None:
            run.restore(beginning)
        else:
            run.restore(await asyncio.get_running_loop().run_in_executor(None, self._read, run.job_id, version))
        if self._directory is not None and before.job.server.durability != "none":
            # Later versions are removed, because their numbers will be used again.
            self._directory.continue_from(beginning, version)
        await run.begin_on_followers(version)
        self._begin(run)
        run.confirm_end()
        if run.wal is not None:
            await run.wal.until_written()
        log.info("job %s continues at version %d", run.job_id, run.engine.version)

    def _read(self, job_id: str, version: int) -> Snapshot:
        """Read the job at a version, from a snapshot and the write-ahead log."""
        assert self._directory is not None
        if (snapshot := self._directory.newest(version)) is not None:
            snapshot, _ = replayed(self._directory, snapshot, version)
        if snapshot is None or snapshot.version != version:
            raise StateError(f"version {version} of job {job_id} can no longer be read on {self.place}")
        return snapshot

    async def _kept(self, job_id: str) -> list[Reach]:
        """Return the versions of a job that this server can restore, the newest snapshot first."""
        if self._directory is None:
            return []
        # In a thread, since reading large snapshots takes seconds.
        found = await asyncio.get_running_loop().run_in_executor(None, self._directory.reaches)
        return [reach for reach in found if reach.job_id == job_id]

    def _describe_missing(self, job_id: str, reaches: Sequence[Sequence[tuple[int, int]]]) -> str:
        """Explain which servers lack the state of a job, and what to do; for `reaches` see `newest_common`."""
        if not any(reaches):
            return f"no server has a snapshot of job {job_id}"
        names = [str(self.place), *(client.name for client in self._clients)]
        there = [f"{name} has version {max(r)[1]}" for name, r in zip(names, reaches, strict=True) if r]
        lacking = [name for name, r in zip(names, reaches, strict=True) if not r]
        have = "has" if len(lacking) == 1 else "have"
        found = (
            f"{' and '.join(lacking)} {have} no readable state of job {job_id}"
            if lacking
            else f"job {job_id} cannot continue"
        )
        return (
            f"{found}, while {', '.join(there)}; nothing was deleted: start every server with its own state directory "
            "(--state), or, to give the job up, start the coordinator with an empty one and submit the job again"
        )

    def _describe_left_over(self, followings: Sequence[pb.Following]) -> str:
        """Describe the job that followers keep while this server has none; empty if they have none either."""
        for client, following in zip(self._clients, followings, strict=True):
            if following.versions:
                found = (
                    f"the coordinator has no job, but {client.name} keeps version {max(following.reaches)} of job "
                    f"{following.job_id}: to continue it, start the coordinator with its own state directory "
                    "(--state); the next job replaces it"
                )
                log.warning("%s", found)
                return found
        return ""

    def _take_report(self, client: FollowerClient, report: pb.FollowResponse) -> None:
        if self.run is not None and client in self._clients:
            self.run.take_report(client, report)

    def _new_run(self, job_id: str, job: Job) -> CoordinatorRun:
        return CoordinatorRun(
            job_id, job, self.sessions, time.monotonic, self._last_term(), self._clients, self._after_event
        )

    def _begin(self, run: Run, recovered: Sequence[ev.Apply] = ()) -> None:
        super()._begin(run, recovered)
        assert isinstance(run, CoordinatorRun)
        if self._working is not None:
            self._working.cancel()
        self._working = asyncio.create_task(run.work())
        self._working.add_done_callback(self._note_end)

    def _note_end(self, working: asyncio.Task[None]) -> None:
        if not working.cancelled() and (error := working.exception()) is not None:
            fail(self._trouble, error)

    def _resume(self, directory: StateDirectory, snapshot: Snapshot) -> None:  # noqa: ARG002
        run = self._new_run(snapshot.job_id, snapshot.job)
        run.restore(snapshot)
        # Restored only for the status. The job continues once all servers connect, perhaps from an earlier version.
        run.abandon(Unreachable(self._why_not))
        self.run = run

    async def submit(self, job_id: str, job: Job, user: str = "") -> None:
        """Start a job, see `JobManager.submit`.

        Raises:
            Unreachable: while a follower is missing.
        """
        self._check_open()
        await super().submit(job_id, job, user)

    async def _prepare(self, job_id: str, job: Job) -> None:
        if self.run is not None and not self.run.is_given_up:
            # Otherwise a reader of the previous job would get the new job's θ from the followers.
            await self.run.make_room()
        await self._new_run(job_id, job).begin_on_followers()
        self._check_open()

    async def until_idle(self) -> None:
        """Wait until no server writes a snapshot.

        Raises:
            Unreachable: if a follower is lost, since all servers then return to an earlier version.
        """
        run = self.run
        if run is not None and not run.is_given_up:
            # The last event may be only partly handled.
            await run.until_handled()
        await super().until_idle()
        if run is not None and not run.is_given_up:
            run.check()

    def check(self, join: pb.Join) -> None:
        """Refuse a worker that is meant for another server, or that joins while a follower is missing."""
        super().check(join)
        self._check_open()

    def _check_open(self) -> None:
        if not self._is_open:
            raise Unreachable(self._why_not)

    @property
    def waits_for(self) -> str:
        """A description of the missing follower, or of a job that only the followers have; usually empty."""
        if not self._is_open:
            return self._why_not
        return self._left_over if self.run is None else ""

    def partitions(self) -> list[pb.PartitionStatus]:
        """Describe all servers."""
        run = self.run
        store = None if run is None else run.store
        parts = [] if run is None or store is None else parts_of(store.layout.whole, run.job)
        own = pb.PartitionStatus(
            state="ready" if self._is_open else self._why_not,
            version=0 if run is None else run.engine.version,
            bytes_received=sum(session.received for session in self.sessions.values()),
            bytes_sent=sum(session.sent for session in self.sessions.values()),
        )
        found = [own]
        for client in self._clients:
            beat = client.beat
            found.append(
                pb.PartitionStatus(
                    partition=client.partition,
                    address=client.address,
                    state="ready" if self._is_open else client.state,
                    version=beat.version,
                    bytes_received=beat.bytes_received,
                    bytes_sent=beat.bytes_sent,
                )
            )
        for status, part in zip(found, parts, strict=False):
            status.start, status.elements = part.start, part.size
        return found

    def set_timer(self) -> None:
        """Set the timer to the next deadline, which is unknown while a tick is in the queue."""
        if self.run is None or not self.run.has_queued_tick:
            super().set_timer()
        elif self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _after_event(self) -> None:
        phase = "" if self.run is None else self.run.engine.phase
        if phase != self._phase or self._timer is None:
            self.set_timer()
        if phase != self._phase:
            self._phase = phase
            self._publish_change()
        elif self._checkpointer is not None:
            self._checkpointer.save_if_due()
