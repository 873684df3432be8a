"""The state that a server's services share: connected workers, the current job, and the timer that wakes its engine."""

from __future__ import annotations

import asyncio
import gc
import logging
import math
import time
from collections.abc import Mapping, Sequence

from paramserver.server.engine import events as ev
from paramserver.server.job.checkpointer import Checkpointer
from paramserver.server.job.delivery import send_end
from paramserver.server.job.earlier_jobs import EarlierJobs, End
from paramserver.server.job.readers import Readers
from paramserver.server.job.recovery import replayed
from paramserver.server.job.run import Run, new_secret
from paramserver.server.job.worker_host import WorkerHost
from paramserver.server.job.worker_session import Session
from paramserver.server.storage.provenance import Provenance, origin_of, remove
from paramserver.server.storage.snapshot import Snapshot
from paramserver.server.storage.state_directory import Saved, StateDirectory
from paramserver.server.storage.wal import WriteAheadLog
from paramserver.server.storage.wal_reader import remove_segments
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import Busy, JobFailed, NotReady, NotSaved, RequestError, StateError
from paramserver.wire.job import Job
from paramserver.wire.methods import load_methods
from paramserver.wire.parameter_partitions import ALONE, Place
from paramserver.wire.transport.malloc import release_free_memory

log = logging.getLogger(__name__)

#: If a timer fires this late, the process was stopped or busy with one long update, and messages are waiting unread.
LATE_S = 0.2
#: Time to read them before workers are judged silent.
CATCH_UP_S = 0.1


class JobManager(WorkerHost):
    """Accepts jobs and workers. With a state directory, the job found there continues at once."""

    _checkpointer_class = Checkpointer

    def __init__(self, directory: StateDirectory | None = None, place: Place = ALONE) -> None:
        super().__init__(place)
        self.run: Run | None = None
        self._directory = directory
        self.readers = Readers()
        self.earlier = EarlierJobs(directory, place)
        #: Held from the check of the previous job until the next job has started.
        self._submitting = asyncio.Lock()
        #: None if the job is not saved to disk.
        self._checkpointer: Checkpointer | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._is_end_logged = False
        #: Set and replaced when the job starts, ends or changes its policy, to wake watchers.
        self.changed = asyncio.Event()
        snapshot = directory.take_newest() if directory is not None else None
        if directory is not None and snapshot is not None:
            self._resume(directory, snapshot)

    async def submit(self, job_id: str, job: Job, user: str = "") -> None:
        """Start a job and, if it is durable, wait until it is on disk. A repeated submission changes nothing.

        Clients of the previous job first get its outcome and parameters. `user` says who submits the job.

        Raises:
            Busy: if another job is running, or clients still read the parameters of the previous one.
            JobError: if the server cannot load a method that the job names.
            JobFailed: if the job has already ended and its parameters are gone. Training it again needs a new id.
            StateError: if the job cannot be written to disk.
        """
        if job.server.partitions != self.place.partitions:
            raise RequestError(
                f"server.partitions = {job.server.partitions}, but this is {self.place}: "
                f"allowed here is {self.place.partitions}"
            )
        async with self._submitting:
            if self.run is not None and self.run.job_id == job_id and self.run.submitted == job:
                return
            if job_id in self.earlier.ends and (await self.earlier.result(job_id)).submitted == job:
                return
            if self.run is not None and self.run.engine.ended:
                await self.until_idle()
                await self.readers.until_gone(self.run.job_id)
            # If a follower was lost meanwhile, the last job continues.
            if self.run is not None and not self.run.engine.ended:
                engine = self.run.engine
                owner = f" of {self.run.submitted_by}" if self.run.submitted_by else ""
                raise Busy(
                    f"job {self.run.job_id}{owner} ({self.run.job.task.use}) is running, at step {min(engine.clocks)} "
                    f"of {engine.total_steps or '?'}: wait for it with `paramserver train --wait`, or end it with "
                    "`paramserver stop`. If it is yours, follow it with --run and its run directory"
                )
            load_methods(job)
            first = Snapshot(job_id, job, submitted_by=user, secret=new_secret(job))
            # The last snapshot of the previous job must not overwrite the first of this one.
            previous, self._checkpointer = self._checkpointer, None
            try:
                if previous is not None:
                    await previous.make_room()
                await self._prepare(job_id, job)
                self._save_submission(first)
            except BaseException:
                # The previous job stays the current one. With several servers, the others may have left it already.
                if previous is not None and self.place.partitions == 1:
                    previous.resume()
                    self._checkpointer = previous
                elif previous is not None:
                    await previous.drop()
                raise
            if previous is not None:
                await previous.drop()
            replaces = self.run is not None
            if self.run is not None:
                self.earlier.add(self.run)
            self._start(first)
            if replaces:
                # A job's objects form reference cycles, so only the garbage collector can free the previous job.
                gc.collect()
                release_free_memory()

    async def find(self, job_id: str) -> Run:
        """Return a job as `current_job` does, or an earlier one with its last parameters.

        Raises:
            JobFailed: if the server does not have that job, or no longer has its parameters.
            NotReady: if no job was submitted.
        """
        if job_id in self.earlier.ends and (self.run is None or self.run.job_id != job_id):
            return await self.earlier.result(job_id)
        if (run := self.current_job(job_id)) is None:
            raise NotReady("no job was submitted")
        return run

    def current_job(self, job_id: str) -> Run | None:
        """Return the job with this id, or the current one for an empty id; None if there is none.

        Raises:
            JobFailed: if the server has another job now, or never had this one.
        """
        run = self.run
        if not job_id or (run is not None and run.job_id == job_id):
            return run
        current = "no job" if run is None else f"job {run.job_id}"
        if job_id in self.earlier.ends:
            raise JobFailed(f"job {job_id} {self.earlier.ends[job_id]}: the server has {current} now")
        raise JobFailed(
            f"the server does not know job {job_id}, it has {current}: it may have been started without the state "
            "directory (--state) of that job"
        )

    async def _prepare(self, job_id: str, job: Job) -> None:
        """Prepare for a new job. `Coordinator` overrides this."""

    def _save_submission(self, first: Snapshot) -> None:
        """Write a new job to the state directory. It replaces the previous job there.

        Raises:
            StateError: if it cannot be written.
        """
        if self._directory is None:
            return
        # Blocking is harmless here: no job is running, so no worker has to wait.
        try:
            if first.job.server.durability == "none":
                self._directory.clear()
                remove_segments(self._directory.path)
                remove(self._directory.path)
            else:
                self._directory.begin(first)
        except StateError as error:
            raise StateError(f"the server takes no new job, because it cannot save one: {error}") from None

    def _start(self, first: Snapshot) -> None:
        run = self._new_run(first.job_id, first.job)
        run.submitted_by, run.secret = first.submitted_by, first.secret
        self._begin(run)
        # Starts the time limit of shards without a worker.
        run.feed(ev.Tick())
        for session in list(self.sessions.values()):
            run.welcome(session)
        self.set_timer()
        self._publish_change()

    async def set_policy(self, changes: Mapping[str, str | int]) -> Run:
        """Switch the policy of the running job, and return the job.

        Raises:
            JobError: if the job would be invalid. Nothing changes then.
            NotReady: if no job is running.
        """
        if self.run is None or self.run.engine.ended:
            raise NotReady("no job is running")
        run = self.run
        run.set_policy(changes)
        await run.until_handled()
        self._publish_change()
        return run

    @property
    def durability(self) -> str:
        """A description of what survives the end of this process."""
        if self._checkpointer is not None:
            return self._checkpointer.describe()
        if self.run is None:
            return ""
        if self._directory is None:
            why = "the server has no state directory (--state)"
        else:
            asked = self.run.job.server.durability == "none"
            why = "as the job asks for" if asked else "its files were removed for the next job"
        return f"none: nothing of this job survives the server process; {why}"

    def waits(self) -> list[pb.Wait]:
        """Return what holds the job up: the disk if the write-ahead log waits for it, otherwise workers."""
        if self.run is None:
            return []
        disk = None if self.run.wal is None or self.run.engine.ended else self.run.wal.wait
        return self.run.engine.waits(time.monotonic()) if disk is None else [disk]

    async def save(self) -> Saved:
        """Take a snapshot of the job now.

        Raises:
            NotReady: if there are no parameters.
            StateError: if the server keeps no snapshots of the job, or cannot write one.
        """
        if self.run is None:
            raise NotReady("no job was submitted")
        if self._checkpointer is None:
            raise StateError(f"durability is {self.durability}")
        return await self._checkpointer.save()

    async def origin(self, version: int) -> tuple[ev.Apply, str]:
        """Return the update that made a version, and the hash of that θ. The hash is empty if it was not recorded.

        Raises:
            NotReady: if no job was submitted.
            RequestError: if the version is unknown.
        """
        if self.run is None:
            raise NotReady("no job was submitted")
        provenance = self.run.provenance
        if self._checkpointer is None or self._directory is None or provenance is None:
            raise RequestError("the server does not record which gradients make the versions of this job")
        if self.run.wal is not None:
            await self.run.wal.until_durable()
        await self._checkpointer.flush_provenance()
        try:
            return await asyncio.get_running_loop().run_in_executor(None, origin_of, self._directory.path, version)
        except RequestError as error:
            if not provenance.error:
                raise
            raise RequestError(f"{error}; {provenance.error}") from None

    async def until_idle(self) -> None:
        """Wait until no snapshot is being written. The last one may have failed, see `until_saved`."""
        if self._checkpointer is not None:
            await self._checkpointer.until_idle()

    async def until_saved(self, change: str) -> None:
        """Wait until a change to a durable job is on disk; `change` describes it in the error message.

        Raises:
            NotSaved: if it could not be written. The change still takes effect.
        """
        await self.until_idle()
        if self._checkpointer is not None and (error := self._checkpointer.error):
            raise NotSaved(
                f"{change}, but this is not on disk, so a restart of the server would undo it: {error}; once the disk "
                "can be written, `paramserver checkpoint` saves it"
            )

    async def close(self) -> None:
        """Save any unsaved state before the process ends."""
        checkpointer, self._checkpointer = self._checkpointer, None
        if checkpointer is not None:
            await checkpointer.close()

    def _new_run(self, job_id: str, job: Job) -> Run:
        return Run(job_id, job, self.sessions, time.monotonic, self._last_term())

    def _last_term(self) -> int:
        first = 0 if self._directory is None else self._directory.first_term
        return first if self.run is None else self.run.engine.term

    def _begin(self, run: Run, recovered: Sequence[ev.Apply] = ()) -> None:
        self.run = run
        self._is_end_logged = run.engine.ended
        durability, directory = run.job.server.durability, self._directory
        self._checkpointer = None
        if durability != "none" and directory is not None:
            remove_segments(directory.path, but_of=directory.tag)
            if durability == "log":
                run.wal = WriteAheadLog(run, directory, self.place.partitions - 1)
            # Only a single server can hash θ.
            if self.place.partitions == 1:
                version = run.engine.version
                run.provenance = Provenance(directory.path, run.job_id, run.submitted, version, run.job.train)
                for update in recovered:
                    run.provenance.applied(update)
            self._checkpointer = self._checkpointer_class(run, directory)
        if self._checkpointer is None:
            log.warning("durability is %s", self.durability)

    def _resume(self, directory: StateDirectory, snapshot: Snapshot) -> None:
        load_methods(snapshot.job)
        snapshot, updates = replayed(directory, snapshot)
        run = self._new_run(snapshot.job_id, snapshot.job)
        run.restore(snapshot)
        self._begin(run, updates)
        run.confirm_end()
        self.set_timer()
        log.info("job %s is in its %s phase at version %d", run.job_id, run.engine.phase, run.engine.version)

    async def stop(self, reason: str, user: str = "") -> int:
        """End the running job and return the version of its parameters. The reason names the user who stops it.

        Raises:
            NotReady: if no job is running.
        """
        if self.run is None or self.run.engine.ended:
            raise NotReady("no job is running")
        run = self.run
        if not reason:
            reason = f"stopped by {user}" if user else "a client asked for it"
        elif user != run.submitted_by and user not in reason:
            reason = f"{reason} ({user})"
        run.feed(ev.StopRequested(reason))
        await run.until_handled()
        self._publish_change()
        return run.engine.version

    @property
    def waits_for(self) -> str:
        """A description of what the server itself waits for; usually empty."""
        return ""

    def partitions(self) -> list[pb.PartitionStatus]:
        """Describe the servers that share θ, if there are several."""
        return []

    def join(self, session: Session) -> None:
        """Add a worker, and end an older stream of the same process.

        Raises:
            Busy: if another live process has its name.
        """
        older = self.sessions.get(session.name)
        if older is not None:
            if not older.is_of_same_process(session) and self._is_alive(session.name):
                raise Busy(
                    f"worker name {session.name!r} is taken by process {older.join.pid} on host {older.join.host!r}, "
                    "which is alive; give every worker its own name"
                )
            del self.sessions[session.name]
            older.close()
        self.sessions[session.name] = session
        run, before = self.run, session.join.job_id
        if before and (run is None or run.job_id != before):
            why = "was restarted without its state" if run is None else "has another job now"
            unknown = End("failed", f"it is unknown how job {before} ended: the server {why}")
            end = self.earlier.ends.get(before, unknown)
            send_end(session, before, end.status, end.reason)
        if run is None:
            return
        if not run.engine.ended:
            run.welcome(session)
            self.set_timer()
        elif run.job_id == before:
            run.announce_end(session)

    def _is_alive(self, name: str) -> bool:
        """Return whether a connected worker is believed to be alive. Without a job, workers send no heartbeats."""
        worker = None if self.run is None else self.run.engine.workers.get(name)
        return worker is None or worker.alive

    def leave(self, session: Session, reason: str) -> None:
        """Forget a worker whose stream ended, unless a newer stream has its name."""
        if self.sessions.get(session.name) is not session:
            return
        del self.sessions[session.name]
        if self.run is not None:
            self.run.feed(ev.Left(session.name, reason, died=not session.has_left))
            self._publish_change()

    def _pass_to_run(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None:
        run = self.run
        if run is None:
            return
        phase = run.engine.phase
        run.take(session, message, payload)
        # There is no deadline while all workers are silent. The first one that wakes up creates one.
        if run.engine.phase != phase or self._timer is None:
            self.set_timer()
        if run.engine.phase != phase:
            self._publish_change()

    def heartbeat(self, session: Session) -> None:
        """Note that a message from a worker has begun to arrive."""
        if self.run is not None and self.sessions.get(session.name) is session:
            self.run.feed(ev.Heartbeat(session.name))
            if self._timer is None:
                self.set_timer()

    def set_timer(self) -> None:
        """Set the timer to the engine's next deadline. If that is postponed meanwhile, the tick does nothing."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.run is None:
            return
        deadline = self.run.engine.next_deadline()
        if deadline < float("inf"):
            delay = max(0.0, deadline - time.monotonic())
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(delay, self._tick, loop.time() + delay)

    def _tick(self, due: float) -> None:
        loop = asyncio.get_running_loop()
        if loop.time() > due + LATE_S:
            self._timer = loop.call_later(CATCH_UP_S, self._tick, math.inf)
            return
        if self.run is not None:
            self.run.feed(ev.Tick())
            if self.run.engine.ended:
                self._publish_change()
        self.set_timer()

    def _publish_change(self) -> None:
        run = self.run
        if run is not None and run.engine.ended and not self._is_end_logged:
            self._is_end_logged = True
            level = logging.ERROR if run.engine.phase == "failed" else logging.INFO
            log.log(level, "job %s is %s: %s", run.job_id, run.engine.phase, run.engine.reason)
        if self._checkpointer is not None:
            self._checkpointer.save_if_due()
        self.changed.set()
        self.changed = asyncio.Event()
