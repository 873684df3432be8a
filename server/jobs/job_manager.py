"""The host of the current job: takes its workers, and restores, saves and replaces it."""

from __future__ import annotations

import asyncio
import gc
import logging
import math
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial

from paramserver.server.controller.controller import Controller
from paramserver.server.controller.remote.remote_partition import RemotePartition
from paramserver.server.engine import events as ev
from paramserver.server.jobs.durability.checkpointer import Checkpointer
from paramserver.server.jobs.durability.continuation import continued_snapshot
from paramserver.server.jobs.durability.recovery import newest_common, read_version, replay_log
from paramserver.server.jobs.earlier_jobs import EarlierJobs
from paramserver.server.jobs.followers import Followers, begin_on_remotes
from paramserver.server.jobs.job_list import JobList
from paramserver.server.jobs.job_queue import JobQueue
from paramserver.server.jobs.programs.program_workers import ProgramWorkers
from paramserver.server.jobs.quotas import Quotas
from paramserver.server.jobs.readers import Readers
from paramserver.server.partition.delivery import send_end
from paramserver.server.partition.worker_host import WorkerHost
from paramserver.server.partition.worker_session import Session
from paramserver.server.script_job.controller import ScriptController
from paramserver.server.storage.job_files import JobFiles
from paramserver.server.storage.job_output import KEPT_POINTS, Outputs
from paramserver.server.storage.job_records import JobOutcome, JobRecord
from paramserver.server.storage.loop_states import LoopStates
from paramserver.server.storage.state_directory import KEPT, Reach, Saved, StateDirectory
from paramserver.server.storage.wal import WriteAheadLog
from paramserver.server.storage.wal_reader import remove_segments
from paramserver.snapshots.snapshot import Snapshot
from paramserver.system.linux.malloc import release_free_memory
from paramserver.system.memory import physical_bytes
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import (
    Busy,
    JobError,
    JobFailed,
    JobLost,
    NotReady,
    NotSaved,
    ParamserverError,
    RequestError,
    StateError,
    Unreachable,
    did_you_mean,
)
from paramserver.wire.job.methods import Loader, load_nothing, resolve
from paramserver.wire.job.schema import Job
from paramserver.wire.limits import FOREIGN_STATE_S, KEPT_JOBS, LAST_STATE_S, QUOTA_GB
from paramserver.wire.security.named_keys import ROOT
from paramserver.wire.security.ownership import KeyIdentity
from paramserver.wire.tensors.partitions import Place

log = logging.getLogger(__name__)

#: If a timer fires this late, the process was stopped or busy with one long update, and messages are waiting unread.
LATE_S = 0.2
#: Time to read them before workers are judged silent.
CATCH_UP_S = 0.1

#: How long a worker keeps its place while it starts the process for its next job.
COMEBACK_S = 10.0

#: A script that is stopped gets at least this long to reach its next step, where it saves its state.
SAVE_S = 10.0

#: Seconds between two checks of the size of a job, whose tables may grow.
MEASURE_S = 0.1


class JobManager(WorkerHost):
    """The server that clients talk to, and that holds partition 0. It runs the job that its `queue` starts.

    A job's `Controller` knows neither time nor disk. This class gives it a timer and a `Checkpointer`, and makes a new
    one whenever the job begins from a snapshot: after a submission, a restart, a request to resume, or the loss of a
    follower. All of these take the same two steps, `controller` and `_begin`.

    Invariants:
        - A job begins only when it is on disk, and the previous job is replaced only when its end is on disk.
        - Workers and jobs are accepted only while all followers are connected and at one version. `lead` must run to
          connect them. Without followers, a job in the state directory continues at once.
        - Lease terms never repeat, across jobs and restarts.

    Args:
        directory: keeps the jobs; None: nothing survives the process.
        peers: addresses of the followers, in the order of their partitions.
        load: loads the user's methods that jobs name.
        quota_gb: see `Quotas`.
    """

    def __init__(
        self,
        directory: StateDirectory | None = None,
        peers: Sequence[str] = (),
        load: Loader = load_nothing,
        quota_gb: float = QUOTA_GB,
    ) -> None:
        super().__init__(Place(0, 1 + len(peers)))
        self.controller: Controller | None = None
        self.followers = Followers(peers)
        self._directory = directory
        self._load = load
        self.readers = Readers()
        self.programs = ProgramWorkers(self)
        self.loop_states = LoopStates(
            *((None, KEPT_JOBS) if directory is None else (directory.path, directory.kept_jobs))
        )
        snapshot = None if directory is None else directory.pop_newest()
        self.job_list = JobList(directory, snapshot)
        self.earlier = EarlierJobs(directory, self.followers, self.job_list)
        state = None if directory is None else directory.path
        self.outputs, self.files = Outputs(state), JobFiles(state)
        self.quotas = Quotas(directory, self.job_list, self.files, self.loop_states, self.outputs, quota_gb * 1e9)
        self.most_state_bytes = int(min(self.quotas.quota / KEPT, physical_bytes() / 4))
        self.queue = JobQueue(self)
        #: None if the job is not saved to disk.
        self._checkpointer: Checkpointer | None = None
        self._timer: asyncio.TimerHandle | None = None
        #: The job's phase after the last event.
        self._phase = ""
        self._is_end_logged = False
        self._measured_at = -math.inf
        #: Describes a job that followers keep and this server does not have.
        self._left_over = ""
        #: Workers cannot join while a job is replaced with one of the same id.
        self._is_replacing = False
        #: See `StatusResponse.lacks_state`.
        self.lacks_state = False
        #: Set and replaced when the job starts, ends or changes its policy, to wake watchers.
        self.changed = asyncio.Event()
        if directory is None or snapshot is None:
            self.queue.advance()
            return
        if self.followers.is_open:
            self._begin(controller := self.new_controller(replay_log(directory, snapshot, load)))
            log.info(
                "job %s is in its %s phase at version %d",
                controller.job_id,
                controller.engine.phase,
                controller.engine.version,
            )
        else:
            # For the status only. The job continues once all servers connect, perhaps from an earlier version.
            self.controller = self.new_controller(snapshot)
            self.controller.abandon(Unreachable(self.followers.why_not_open))

    async def restart(self, first: Snapshot, sent: Sequence[Snapshot], record: JobRecord) -> None:
        """Begin the current job again from another snapshot of it, see `start`."""
        controller = self.controller
        assert controller is not None
        # Workers tell jobs apart by id, so they need a new stream. While they are disconnected, θ cannot change.
        self._is_replacing = True
        try:
            was_running = not controller.engine.ended
            self.end_streams()
            for name in list(self.sessions):
                del self.sessions[name]
                controller.feed(ev.Left(name, "the job is resumed", died=False))
            if was_running and not sent:
                first = replace(
                    continued_snapshot(await self.last_snapshot(controller), first.job), submitted_by=first.submitted_by
                )
            await self.start(self.new_controller(first), first, sent, record)
        finally:
            self._is_replacing = False

    async def last_snapshot(self, controller: Controller) -> Snapshot:
        """Return the state from which the current job can continue, which may be its beginning."""
        if controller.is_given_up:
            return Snapshot.first(controller.job_id, controller.submitted)
        snapshot = await controller.between_events(controller.snapshot)
        if snapshot.engine is not None or controller.engine.phase != "failed":
            return snapshot
        # The failure may have corrupted θ in memory.
        await self.until_idle()
        if controller.wal is not None:
            await controller.wal.until_written()
        saved = await asyncio.get_running_loop().run_in_executor(None, self._read_newest, controller)
        return saved or snapshot

    def _read_newest(self, controller: Controller) -> Snapshot | None:
        if self._directory is None or (snapshot := self._directory.newest(controller.engine.version)) is None:
            return None
        # The logs of other servers may be shorter.
        until = None if controller.wal is None else max(snapshot.version, controller.wal.durable)
        return (
            replay_log(self._directory, snapshot, self._load, until) if snapshot.job_id == controller.job_id else None
        )

    def check_job(self, job: Job) -> None:
        """Check that this server can run a job.

        Raises:
            RequestError: if the job is for another number of servers, or names a method that cannot be loaded.
        """
        if job.is_script and self.place.partitions > 1:
            raise RequestError(f"a script needs a single server, but this is {self.place}: start one without --peers")
        if job.server.partitions != self.place.partitions:
            raise RequestError(
                f"server.partitions = {job.server.partitions}, but this is {self.place}: "
                f"allowed here is {self.place.partitions}"
            )
        resolve(job, self._load)

    async def until_free(self) -> None:
        """If the current job has ended, wait until its end is on disk and its clients have their results.

        Raises:
            Busy: if a client is still reading its parameters after some seconds.
            Unreachable: if a follower is lost. The job may then continue from an earlier version.
        """
        if (controller := self.controller) is not None and controller.engine.ended:
            await self.until_idle()
            await self.programs.until_gone(controller)
            await self.readers.until_gone(controller.job_id)

    async def start(self, controller: Controller, first: Snapshot, sent: Sequence[Snapshot], record: JobRecord) -> None:
        """Make the `controller` of the snapshot `first` the current job.

        Args:
            sent: the snapshots of all servers; empty if the job is new, or the followers have its state.

        Raises:
            StateError, Unreachable: if the job cannot be saved on every server. The previous job then stays.
        """
        before = self.controller
        # The last snapshot of the previous job must not overwrite the first of this one.
        previous, self._checkpointer = self._checkpointer, None
        try:
            if previous is not None:
                await previous.save_and_pause()
            await self._move_followers(before, controller, sent)
            self._save_submission(first, record)
        except BaseException:
            # The previous job stays the current one, but the followers may have left it already.
            if previous is not None and before is not None and before.lost is None:
                previous.resume()
                self._checkpointer = previous
            elif previous is not None:
                await previous.drop()
            raise
        if previous is not None:
            await previous.drop()
        # The references are dropped for the collection below.
        replaces, before, previous = self.controller is not None, None, None
        self.job_list.note_start(record, self.controller)
        self.earlier.forget(controller.job_id)
        self.quotas.remove_old()
        if record.waiting and (self._directory is None or controller.job.server.durability == "none"):
            # The next job would destroy the result.
            self.readers.expect()
        self._begin(controller)
        # Starts the time limit of shards without a worker.
        controller.feed(ev.Tick())
        for session in () if controller.engine.ended else list(self.sessions.values()):
            controller.welcome(session)
        self.set_timer()
        if replaces:
            # A job's objects form reference cycles, so only the garbage collector can free the previous job.
            gc.collect()
            release_free_memory()

    async def find(self, job_id: str) -> Controller:
        """Return a job as `current_job` does, or an earlier one with its last parameters.

        Raises:
            JobFailed: if the server does not have that job, or no longer has its parameters.
            NotReady: if no job was submitted, or the job is waiting.
        """
        if self.job_list.end_of(job_id) and not self.job_list.is_waiting(job_id):
            return await self.earlier.result(job_id)
        if (controller := self.current_job(job_id)) is None:
            raise NotReady("no job was submitted")
        return controller

    def current_job(self, job_id: str) -> Controller | None:
        """Return the job with this id, or the current one for an empty id; None if there is none.

        Raises:
            JobFailed: if the server has another job now, or never had this one.
            NotReady: if the job is waiting.
        """
        controller, record = self.controller, self.job_list.get(job_id)
        if not job_id or (controller is not None and controller.job_id == job_id):
            return controller
        if record is not None and record.waiting:
            raise NotReady(f"job {record.name} is waiting for its turn: {self.queue.why_waiting(job_id)}")
        if record is not None and record.end is not None:
            raise JobFailed(f"job {record.name} {record.end}")
        # Comparing two names takes cubic time at worst.
        names = [each.name for each in self.job_list.records if each is not record and len(each.name) <= 32]
        if hint := did_you_mean(job_id[:40], names[-100:]):
            raise JobLost(f"the server does not know job {job_id}{hint} `paramserver jobs` lists all jobs")
        raise JobLost(
            f"the server does not know job {job_id}: it may have been started without the state directory (--state) of "
            "that job. `paramserver jobs` lists the jobs that it knows"
        )

    @property
    def directory(self) -> StateDirectory | None:
        """The state directory, if the server has one."""
        return self._directory

    @property
    def keeps_results(self) -> bool:
        """Whether results outlast the start of the next job."""
        return self._directory is not None

    async def _move_followers(
        self, before: Controller | None, controller: Controller, sent: Sequence[Snapshot]
    ) -> None:
        """Let the followers leave the previous job and begin the next; for `sent` see `start`."""
        if before is not None:
            # Otherwise a reader of the previous job would get the new job's θ from the followers.
            await before.release_remotes()
        source = pb.Begin.SOURCE_UNSPECIFIED
        if sent and controller.store is not None:
            source = pb.Begin.SOURCE_SENT
            for remote, snapshot in zip(controller.remotes, sent[1:], strict=True):
                await remote.send_snapshot(snapshot)
        elif controller.store is not None and before is not None and before.engine.phase != "failed":
            source = pb.Begin.SOURCE_MEMORY
        version = None if controller.store is None else controller.engine.version
        try:
            await begin_on_remotes(controller, self.quotas.keeps, self.most_state_bytes, version, source)
        except (JobError, StateError) as error:
            if before is not None and (isinstance(error, JobError) or not before.engine.ended):
                self.followers.reconnect(error)
            raise
        self.followers.check()

    def _save_submission(self, first: Snapshot, record: JobRecord) -> None:
        """Write a new job to the state directory. It replaces the previous job there.

        Raises:
            StateError: if it cannot be written.
        """
        if self._directory is None:
            return
        # Blocking is harmless here: no job is running, so no worker has to wait.
        try:
            self.job_list.prepare_start(record, self.controller)
            if first.job.server.durability == "none":
                self._directory.clear()
                remove_segments(self._directory.path)
            else:
                self._directory.begin(first)
        except StateError as error:
            raise StateError(f"the server takes no new job, because it cannot save one: {error}") from None

    async def set_policy(self, changes: Mapping[str, str | int]) -> Controller:
        """Switch the policy of the running job, and return the job.

        Raises:
            JobError: if the job would be invalid. Nothing changes then.
            NotReady: if no job is running.
        """
        if self.controller is None or self.controller.engine.ended:
            raise NotReady("no job is running")
        controller = self.controller
        controller.set_policy(changes)
        await controller.until_handled()
        self.publish_change()
        return controller

    @property
    def durability(self) -> str:
        """A description of what survives the end of this process."""
        if self._checkpointer is not None:
            return (
                self.controller.durability
                if isinstance(self.controller, ScriptController)
                else self._checkpointer.describe()
            )
        if self.controller is None:
            return ""
        if self._directory is None:
            why = "the server has no state directory (--state)"
        else:
            asked = self.controller.job.server.durability == "none"
            why = "as the job asks for" if asked else "its files were removed for the next job"
        return f"none: nothing of this job survives the server process; {why}"

    @property
    def saver(self) -> Checkpointer | ScriptController | None:
        """The object that saves the current job to disk; None if the job is not saved."""
        return self.controller if isinstance(self.controller, ScriptController) else self._checkpointer

    def waits(self) -> list[pb.Wait]:
        """Return what holds the job up: the disk if the write-ahead log waits for it, otherwise workers."""
        if self.controller is None:
            return []
        disk = None if self.controller.wal is None or self.controller.engine.ended else self.controller.wal.wait
        return self.controller.waits(time.monotonic()) if disk is None else [disk]

    async def save(self) -> Saved:
        """Take a snapshot of the job now.

        Raises:
            NotReady: if there are no parameters.
            StateError: if the server keeps no snapshots of the job, or cannot write one.
        """
        if self.controller is None:
            raise NotReady("no job was submitted")
        if self.controller.job.is_script:
            raise StateError(f"a script saves its state by itself, also when it is stopped: {self.durability}")
        if self._checkpointer is None:
            raise StateError(f"durability is {self.durability}")
        return await self._checkpointer.save()

    @asynccontextmanager
    async def common_state(self) -> AsyncIterator[None]:
        """Save the job, and keep one version of it on the disks of all servers during the block. Training continues.

        Raises:
            Unreachable: if a follower is missing, or the servers may have rolled back during the block.
        """
        async with self.queue.held():
            self.followers.check()
            cluster = self.followers.cluster
            # If the job cannot be saved now, for example on a full disk, its last saved state is still worth having.
            with suppress(NotReady, StateError):
                await self.save()
            await self.loop_states.until_written()
            async with nullcontext() if self._checkpointer is None else self._checkpointer.completing:
                yield
            if self.followers.cluster != cluster:
                raise Unreachable(self.followers.why_not_open)

    async def save_script(self, stopped_by: str = "") -> None:
        """If a script is training, give it a few steps' time to save its state, because it is about to be stopped.

        A state that is still arriving gets more time. `stopped_by` is a key's name, or empty if the server is ending.
        """
        controller = self.controller
        if not isinstance(controller, ScriptController) or (loop := controller.loops.open) is None:
            return
        round, began, limit_s = loop.round, time.monotonic(), min(SAVE_S + 3 * controller.watch.longest_round_s, 60.0)
        is_said, latest = False, began + (LAST_STATE_S if stopped_by in ("", controller.owner) else FOREIGN_STATE_S)
        # An earlier state may still be arriving.
        while (
            (loop.saved is None or loop.saved.round <= round)
            and not loop.is_finished
            and controller.loops.present
            and time.monotonic() < min(max(began, controller.received_at) + limit_s, latest)
        ):
            controller.save_at = -math.inf
            if not is_said and (is_said := controller.received_at > began + SAVE_S):
                controller.notify("the script stops once its state has reached the server")
            await asyncio.sleep(0.01)
        await self.loop_states.until_written()

    async def until_idle(self) -> None:
        """Wait until no server writes a snapshot. The last one may have failed, see `until_saved`.

        Raises:
            Unreachable: if a follower is lost, since all servers then return to an earlier version.
        """
        controller = self.controller
        if controller is not None and not controller.is_given_up:
            # The last event may be only partly handled.
            await controller.until_handled()
        if self._checkpointer is not None:
            await self._checkpointer.until_idle()
        await self.loop_states.until_written()
        if controller is not None and not controller.is_given_up:
            controller.check_remotes()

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
        await self.queue.close()
        checkpointer, self._checkpointer = self._checkpointer, None
        if checkpointer is not None:
            await checkpointer.close()
        await self.loop_states.close()

    def new_controller(self, start: Snapshot, record: JobRecord | None = None) -> Controller:
        """Return a controller that continues from a snapshot; `record` is needed if the job is not in the list yet.

        Raises:
            JobError: if the server cannot load a method that the job names.
            StateError: if the snapshot does not fit its job or this server.
        """
        first_term = 0 if self._directory is None else self._directory.first_term
        term = first_term if self.controller is None else self.controller.engine.term
        try:
            arguments = start, self.sessions, time.monotonic, term
            is_restored, record = record is None, record or self.job_list.get(start.job_id)
            assert record is not None
            if start.job.is_script:
                return ScriptController(*arguments, record, self.loop_states, is_restored)
            controller = Controller(*arguments, self._load, self.followers.remotes)
            controller.owner = record.key
            return controller
        except (KeyError, ValueError, TypeError) as error:
            raise StateError(f"the snapshot does not fit its job: {error!r}") from None

    def _begin(self, controller: Controller) -> None:
        """Make a controller the current one. Its state must be on disk, and the followers must have begun."""
        self.controller, self.owner, self._checkpointer = controller, controller.owner, None
        self._phase, self._is_end_logged = controller.engine.phase, controller.engine.ended
        durability, directory = controller.job.server.durability, self._directory
        if durability != "none" and directory is not None:
            remove_segments(directory.path, but_of=directory.tag)
            if durability == "log":
                controller.wal = WriteAheadLog(controller, directory, len(controller.remotes))
            self._checkpointer = Checkpointer(controller, directory)
        else:
            log.warning("durability is %s", self.durability)
        controller.after_event = self._after_event
        controller.notify = partial(self.outputs.notify, controller.job_id)
        self.quotas.forget_names()
        self.programs.begin_job()
        controller.add_to(self.totals)
        controller.confirm_end()
        self.set_timer()
        self.publish_change()

    async def lead(self) -> None:
        """Keep the followers connected until cancelled."""
        await self.followers.lead(self, self.publish_change)

    def suspend(self, error: ParamserverError) -> None:
        """Stop training, because a follower is lost."""
        if self.controller is not None:
            self.controller.abandon(error)
        self.end_streams()

    def take_report(self, remote: RemotePartition, report: pb.FollowResponse) -> None:
        """Pass a follower's report to the job, unless it comes from an earlier connection."""
        if self.controller is not None and remote in self.followers.remotes:
            self.controller.take_report(remote, report)

    async def roll_back(self, followings: Sequence[pb.Following]) -> None:
        """Continue the job from the newest version that all servers can restore.

        Raises:
            StateError: if a server has lost its state.
        """
        self.cluster, before = self.followers.cluster, self.controller
        if before is None:
            self._left_over = self.followers.describe_left_over(followings)
            return
        if self._checkpointer is not None:
            await self._checkpointer.drop()
            self._checkpointer = None
        directory = None if before.job.server.durability == "none" else self._directory
        loop = asyncio.get_running_loop()
        # In a thread, since reading large snapshots takes seconds.
        kept = [] if directory is None else await loop.run_in_executor(None, directory.reaches)
        own = [reach for reach in kept if reach.job_id == before.job_id]
        reaches = [[(reach.version, reach.last) for reach in own], *(_reaches(each, before) for each in followings)]
        version = newest_common(reaches)
        if version is None and not self._may_start_again(before, own, reaches):
            self.lacks_state = False
            return
        # Keep a policy change that was made before the first θ.
        start = beginning = Snapshot(
            before.job_id, before.submitted, train=before.job.train, submitted_by=before.submitted_by
        )
        if directory is not None and version is not None:
            start = await loop.run_in_executor(None, read_version, directory, version, self._load)
        controller = self.new_controller(start)
        if directory is not None:
            # Later versions are removed, because their numbers will be used again.
            directory.continue_from(beginning, version)
        await begin_on_remotes(controller, self.quotas.keeps, self.most_state_bytes, version)
        self._begin(controller)
        if controller.wal is not None:
            await controller.wal.until_written()
        self.lacks_state = False
        log.info("job %s continues at version %d", controller.job_id, controller.engine.version)

    def _may_start_again(
        self, controller: Controller, own: Sequence[Reach], reaches: Sequence[Sequence[tuple[int, int]]]
    ) -> bool:
        """Decide on a job of which the servers have no common version. If it cannot start again, give it up.

        Raises:
            StateError: if a server has lost state that it once had. The job then waits for that state.
        """
        # This server writes last, so each of its snapshots once existed on all servers. If the end of the job was not
        # announced, it may not have been saved anywhere.
        is_end_kept = controller.engine.phase == "failed" or any(reach.phase != "train" for reach in own[:1])
        if controller.engine.ended and is_end_kept:
            reason = self.followers.describe_missing(controller.job_id, reaches)
            log.error("job %s has ended, but its parameters cannot be read: %s", controller.job_id, reason)
            controller.abandon(NotReady(reason))
            return False
        if controller.engine.phase not in ("train", "done", "stopped"):
            return True
        if self._directory is None or controller.job.server.durability == "none":
            reason = f"{self.followers.why_not_open}; nothing of the job is kept, so it cannot continue"
            controller.engine.handle(ev.Broken(reason), time.monotonic())
            controller.abandon(NotReady(f"the parameters of job {controller.job_id} are gone with a server"))
            return False
        if own:
            self.lacks_state = self.controller is controller
            raise StateError(self.followers.describe_missing(controller.job_id, reaches))
        log.warning("job %s starts again: no snapshot of it was on the disks of all servers yet", controller.job_id)
        return True

    @property
    def waits_for(self) -> str:
        """A description of a missing follower, or of a job that only the followers have; usually empty."""
        if not self.followers.is_open:
            return self.followers.why_not_open
        return self._left_over if self.controller is None else ""

    def partitions(self) -> list[pb.PartitionStatus]:
        """Describe the servers that share θ, if there are several."""
        own = pb.PartitionStatus(
            version=0 if self.controller is None else self.controller.engine.version,
            bytes_received=sum(session.received for session in self.sessions.values()),
            bytes_sent=sum(session.sent for session in self.sessions.values()),
        )
        return self.followers.describe(self.controller, own)

    def check(self, join: pb.Join, key: KeyIdentity) -> None:
        """Refuse a worker that is meant for another server, or that joins while no job can train."""
        super().check(join, key)
        self.followers.check()
        if self._is_replacing:
            raise Unreachable("the job is being resumed")
        if join.HasField("loop") and self.job_list.owned(join.loop.job_id, key, computes=True) is None:
            raise Unreachable("the server does not have the job of this process yet")
        if join.program:
            self.job_list.owned(join.program, key, computes=True)
            self.programs.claim_rank(join)
        # All processes of a script bring the same blocks, and the job keeps one copy.
        blocks = {name: len(name) + len(value) for name, value in join.loop.blocks.items()}
        for name, size in blocks.items():
            self.quotas.remember(key.name, ("block", name), size)
        self.quotas.remember(key.name, ("join", join.worker), join.ByteSize() - sum(blocks.values()))

    def join(self, session: Session) -> None:
        """Add a worker, and end an older stream of the same process.

        Raises:
            Busy: if another live process with its key has its name.
            Unreachable: if one with another key has it. The worker then tries again, so no key can end another's.
        """
        if (older := self.sessions.get(session.name)) is not None:
            self._check_name(session, older)
            older.close()
            if (older.key, older.join.HasField("loop")) != (session.key, session.join.HasField("loop")):
                # The new stream must inherit nothing, least of all connections to the processes of a script.
                self.leave(older, "another worker has taken its name", is_final=True)
            elif older.comes_back:
                session.received, session.sent, session.shared = older.received, older.sent, older.shared
            self.sessions.pop(session.name, None)
        self.sessions[session.name] = session
        controller, before = self.controller, session.join.job_id
        if before and (controller is None or controller.job_id != before):
            why = "was restarted without its state" if controller is None else "has another job now"
            unknown = JobOutcome("failed", f"it is unknown how job {before} ended: the server {why}")
            end = self.job_list.end_of(before) or unknown
            send_end(session, before, end.status, end.reason)
        if controller is None:
            return
        if not controller.engine.ended:
            controller.welcome(session)
            self.set_timer()
        elif controller.job_id in (before, session.join.program):
            controller.announce_end(session)

    def _check_name(self, session: Session, older: Session) -> None:
        if not self._is_alive(name := session.name):
            return
        # `check` has decided about the worker of another member.
        if older.key != session.key and older.key.role != "member":
            raise Unreachable(f"worker name {name!r} is taken by the key {older.key.name}; choose another name")
        if older.key == session.key and not (older.comes_back or older.is_of_same_process(session)):
            raise Busy(
                f"worker name {name!r} is taken by process {older.join.pid} on host {older.join.host!r}, which is "
                "alive; give every worker its own name"
            )

    def _is_alive(self, name: str) -> bool:
        """Return whether a connected worker is believed to be alive. Without a job, workers send no heartbeats."""
        worker = None if self.controller is None else self.controller.engine.workers.get(name)
        return worker is None or worker.alive

    def leave(self, session: Session, reason: str, is_final: bool = False) -> None:
        """Forget a worker whose stream ended, unless a newer stream has its name."""
        if self.sessions.get(session.name) is not session:
            return
        if session.comes_back and not is_final:
            # The status of the last job still needs the worker, and the next job should count on it.
            session.close()
            asyncio.get_running_loop().call_later(COMEBACK_S, self.leave, session, reason, True)
            return
        del self.sessions[session.name]
        if self.controller is not None:
            self.controller.feed(ev.Left(session.name, reason, died=not session.has_left))
            self.publish_change()

    def _pass_to_job(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None:
        if self.controller is not None and session.key.computes_for(self.controller.owner):
            self.controller.take(session, message, payload)

    def fallbacks(self) -> list[str]:
        """Return why workers of any server, or this server itself, have no data channel."""
        remotes = self.followers.remotes
        own = [remote.fallback for remote in remotes if remote.fallback]
        return [*own, *super().fallbacks(), *(each for remote in remotes for each in remote.beat.fallbacks)]

    def _note_transfer(self, session: Session, idle_s: float) -> None:
        if self.controller is not None:
            self.controller.feed(ev.Transferred(session.name, time.monotonic() - idle_s))

    def _check_size(self) -> None:
        """Fail a job whose parameters are too large for its owner's quota."""
        if (controller := self.controller) is None or controller.engine.ended:
            return
        self._measured_at = time.monotonic()
        try:
            self.check_state(controller.owner, controller.snapshot_bytes)
        except Busy as error:
            self._fail_job(str(error))

    def _fail_job(self, reason: str) -> None:
        if self.controller is not None:
            self.controller.feed(ev.Broken(reason, "job"))

    def _after_event(self) -> None:
        phase = self._phase if self.controller is None else self.controller.engine.phase
        if self.owner != ROOT and (phase != self._phase or time.monotonic() > self._measured_at + MEASURE_S):
            self._check_size()
        # There is no deadline while all workers are silent. The first one that wakes up creates one.
        if phase != self._phase or self._timer is None:
            self.set_timer()
        if phase != self._phase:
            self._phase = phase
            self.publish_change()
        elif self._checkpointer is not None:
            self._checkpointer.save_if_due()

    def set_timer(self) -> None:
        """Set the timer to the engine's next deadline. If that is postponed meanwhile, the tick does nothing."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.controller is None:
            return
        deadline = self.controller.engine.next_deadline()
        if deadline < float("inf"):
            delay = max(0.0, deadline - time.monotonic())
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(delay, self._tick, loop.time() + delay)

    def _tick(self, due: float) -> None:
        loop = asyncio.get_running_loop()
        if loop.time() > due + LATE_S:
            self._timer = loop.call_later(CATCH_UP_S, self._tick, math.inf)
            return
        for session in list(self.sessions.values()):
            if session.meter is not None and (idle_s := session.meter.idle_s()) < math.inf:
                self._note_transfer(session, idle_s)
        # The timer is set again once the tick is handled, because the next deadline is unknown until then.
        self._timer = None
        if self.controller is not None:
            self.controller.feed(ev.Tick())
            self.programs.stop_if_abandoned(self.controller)

    def publish_change(self) -> None:
        """Wake the watchers, and let the disk and the queue react to a change of the job or of the list of jobs."""
        controller = self.controller
        if controller is not None and controller.engine.ended and not self._is_end_logged:
            self._is_end_logged = True
            self.job_list.note_end(controller)
            self.outputs.keep_curve(controller.job_id, controller.history.curve(KEPT_POINTS))
        if self._checkpointer is not None:
            self._checkpointer.save_if_due()
        self.changed.set()
        self.changed = asyncio.Event()
        self.queue.advance()


def _reaches(following: pb.Following, controller: Controller) -> list[tuple[int, int]]:
    """Return the ranges of a job's versions that a follower can restore."""
    # Compared by id, since servers of different releases may write the same job with different keys.
    if following.job_id != controller.job_id:
        return []
    # See `belongs_to`.
    extra = int(controller.job.optimizer.uses_line_search)
    return [(first, last + extra) for first, last in zip(following.versions, following.reaches, strict=True)]
