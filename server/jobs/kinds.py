"""What differs between the kinds of job before they run: their checks, and the controller that each gets."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from paramserver.server.controller.controller import Controller
from paramserver.server.controller.running_job import RunningJob
from paramserver.server.jobs.followers import Followers
from paramserver.server.jobs.job_list import JobList
from paramserver.server.jobs.programs.program_workers import ProgramWorkers
from paramserver.server.jobs.quotas import Quotas
from paramserver.server.partition.worker_session import Session
from paramserver.server.script_controller.controller import ScriptController
from paramserver.server.storage.job_output import Outputs
from paramserver.server.storage.job_records import JobRecord
from paramserver.server.storage.loop_states import LoopStates
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError, StateError, Unreachable
from paramserver.wire.job.methods import Loader, resolve
from paramserver.wire.job.schema import Job
from paramserver.wire.security.ownership import KeyIdentity
from paramserver.wire.tensors.partitions import Place


@dataclass
class JobKinds:
    """Checks jobs and their workers, and creates the right `RunningJob`. The fields are parts of the `JobManager`."""

    place: Place
    sessions: Mapping[str, Session]
    followers: Followers
    job_list: JobList
    quotas: Quotas
    programs: ProgramWorkers
    loop_states: LoopStates
    outputs: Outputs
    load: Loader
    #: Returns the last lease term that the server has issued.
    last_term: Callable[[], int]

    def check_job(self, job: Job) -> None:
        """Check that this server can run a job.

        Raises:
            RequestError: if the job is for another number of servers, or names a method that cannot be loaded.
        """
        if job.is_script and self.place.partitions > 1:
            raise RequestError(f"a script needs a single server, but this is {self.place}: start one without --peers")
        if job.server.servers != self.place.partitions:
            raise RequestError(f"the job was saved for {job.server.servers} servers, but this is {self.place}")
        resolve(job, self.load)

    def check_worker(self, join: pb.Join, key: KeyIdentity) -> None:
        """Check that a worker may compute for the job that it names, and charge its message to its key.

        Raises:
            ParamserverError: if it may not, if its rank is taken, or if its key has exceeded a limit.
        """
        if join.HasField("loop") and self.job_list.check_access(join.loop.job_id, key, computes=True) is None:
            raise Unreachable("the server does not have the job of this process yet")
        if join.program:
            self.job_list.check_access(join.program, key, computes=True)
            self.programs.claim_rank(join)
        # Charge each block only once: all processes of a script send the same blocks, and the job keeps one copy.
        block_sizes = {name: len(name) + len(value) for name, value in join.loop.blocks.items()}
        for name, size in block_sizes.items():
            self.quotas.charge_memory(key.name, ("block", name), size)
        self.quotas.charge_memory(key.name, ("join", join.worker), join.ByteSize() - sum(block_sizes.values()))

    def new_controller(self, start: Snapshot, record: JobRecord | None = None) -> RunningJob:
        """Return a controller that continues from a snapshot. Without `record`, the job is restored from the list.

        Raises:
            JobError: if the server cannot load a method that the job names.
            StateError: if the snapshot does not fit its job or this server.
        """
        is_restored = record is None
        record = record or self.job_list.get(start.job_id)
        assert record is not None
        term = self.last_term()
        try:
            if start.job.is_script:
                notify = partial(self.outputs.notify, start.job_id)
                return ScriptController(
                    start, self.sessions, time.monotonic, term, record, self.loop_states, is_restored, notify
                )
            controller = Controller(start, self.sessions, time.monotonic, term, self.load, self.followers.remotes)
        except (KeyError, ValueError, TypeError) as error:
            raise StateError(f"the snapshot does not fit its job: {error!r}") from None
        controller.owner = record.key
        return controller


def as_training(controller: RunningJob) -> Controller:
    """Return a job as a training job, for a request that only such a job supports.

    Raises:
        RequestError: if it is a script, whose processes all need the same sums.
    """
    if not isinstance(controller, Controller):
        raise RequestError(f"job {controller.job_id} is a script, which always runs in plain sync")
    return controller


def exit_status_of(current: RunningJob | None, job_id: str) -> int:
    """Return the exit status of a job if it is the current one and a script that has failed; otherwise 0."""
    return current.exit_status if isinstance(current, ScriptController) and current.job_id == job_id else 0


def shows_output(controller: RunningJob, process: str) -> bool:
    """Return whether a job's owner sees the output of a process by default. A script shows only one process."""
    return not isinstance(controller, ScriptController) or process == controller.processes.shown
