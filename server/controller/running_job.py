"""The interface between a server and its current job. Each kind of job implements it separately."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from paramserver.server.controller.history import History
from paramserver.server.controller.inbox import Inbox
from paramserver.server.controller.platforms import Platform
from paramserver.server.controller.timeline import Timeline
from paramserver.server.engine import events as ev
from paramserver.server.engine.leases import ShardState, WorkerState
from paramserver.server.engine.view import SupervisionView
from paramserver.server.partition.totals import Totals
from paramserver.server.partition.worker_session import Session
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Cause


class JobProgress(SupervisionView, Protocol):
    """What the server reads from the engine of any kind of job. `Engine` describes each member."""

    reason: str
    cause: Cause
    failure: str
    version: int
    shards: list[ShardState]
    workers: dict[str, WorkerState]
    samples: int
    staleness: Counter[int]
    train_started: float
    ended_at: float

    @property
    def term(self) -> int: ...

    @property
    def loss(self) -> float: ...

    @property
    def is_loss_recent(self) -> bool: ...

    def next_deadline(self) -> float: ...


class WorkerStateSaver(Protocol):
    """Saves the progress of a job whose model is on its workers, so that the server's snapshots lack it."""

    #: When the newest state was saved. Before the first, when the job began.
    saved_at: float
    #: Why the last state could not be written; empty if it was.
    disk_error: str

    def describe(self) -> str:
        """Describe what is saved."""

    async def save_before_stop(self, stopped_by: str) -> None:
        """Wait a while for a last state. `stopped_by` is the name of a key, or empty if the server is ending."""


class RunningJob(Protocol):
    """The current job of a server. It stays the current one after its end, until the next job begins."""

    job_id: str
    #: The job's settings as they were submitted.
    submitted: Job
    #: User and host, as the client stated them; may be empty.
    submitted_by: str
    #: The key to which the job belongs.
    owner: str
    #: All workers that are connected to the server, by name.
    sessions: Mapping[str, Session]
    #: Returns monotonic seconds.
    clock: Callable[[], float]
    inbox: Inbox[Any]
    history: History
    timeline: Timeline
    #: Where the job was computed, also before a restart.
    platforms: Sequence[Platform]
    #: The state to save if the job has failed with θ intact, such as for lack of memory; otherwise None.
    last_state: Snapshot | None

    @property
    def job(self) -> Job:
        """The job's current settings."""

    @property
    def engine(self) -> JobProgress:
        """The state of the job, for reading only."""

    @property
    def phase(self) -> str:
        """The phase that clients see."""

    @property
    def total_steps(self) -> int:
        """The number of steps; 0 if it is not known, or there is no limit."""

    @property
    def bottleneck(self) -> str:
        """A sentence on what limits the speed; empty if that is not known yet."""

    @property
    def state_saver(self) -> WorkerStateSaver | None:
        """None if the job's whole state is in its `snapshot`."""

    def begin(self, totals: Totals) -> None:
        """Become the server's current job, and add all further steps, examples and seconds to its totals."""

    def includes(self, session: Session) -> bool:
        """Return whether a worker's stream is meant for this job."""

    def welcome(self, session: Session) -> None:
        """Add a worker to the job, or tell it why it gets no work."""

    def announce_end(self, session: Session) -> None:
        """Tell a worker how the job has ended."""

    def on_message(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None:
        """Handle a message from a worker's stream."""

    def on_process_report(self, report: pb.ReportRequest, answer: pb.ReportResponse) -> None:
        """Handle a worker's report on its processes, and tell it in `answer` which to start or restart."""

    def feed(self, event: ev.Event) -> None:
        """Handle an event, such as a tick, the loss of a worker or a request to stop."""

    def waits(self, now: float) -> list[pb.Wait]:
        """Describe what holds the job up."""

    def snapshot(self) -> Snapshot:
        """Copy what the server needs to restart the job. Call this only between events."""


def is_given_up(job: RunningJob) -> bool:
    """Return whether a job cannot continue even when all servers are back."""
    return isinstance(job.inbox.closed_by, NotReady)


def has_valid_state(job: RunningJob) -> bool:
    """Return whether a job could continue from its state in memory. Most failures may have damaged θ."""
    return job.engine.phase != "failed" or job.last_state is not None
