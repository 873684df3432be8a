"""One process of a script in one of its loops: follows the rounds of the server, and saves and loads the state."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from typing import Any

import grpc

from paramserver.client.connection.retry import OUTAGE_TIMEOUT_S, open_channel
from paramserver.launch.ranks.environment import is_one_of_several
from paramserver.models.framework_model import Sample
from paramserver.torch.loop.replica import process
from paramserver.torch.loop.replica.peers import FellBehind, LoopStart, SavableState, UseSum
from paramserver.torch.loop.replica.self_submitted_job import SelfSubmittedJob
from paramserver.torch.loop.replica.session import ReplicaSession
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import ScriptServiceStub
from paramserver.wire.child_process import NAME_VARIABLE, PROGRAM_VARIABLE
from paramserver.wire.errors import JobFailed, NotReady, ParamserverError, RequestError, Unreachable, from_rpc_error
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import enum_name
from paramserver.wire.logs import warn_once
from paramserver.wire.transport.address import SERVER_VARIABLE, Server, addresses_of
from paramserver.wire.transport.data_channel import MAX_ATTACHED_BYTES
from paramserver.worker.all_reduce.participant import RoundAssigned, RoundClosed
from paramserver.worker.all_reduce.vectors import LocalSum, VectorEncoding
from paramserver.worker.arithmetic import describe_platform
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.options import new_name

log = logging.getLogger(__name__)

#: States above this size are uploaded in the background while training continues.
_SMALL_STATE_BYTES = 1 << 20

DRIFT_WARNING = (
    "%s differed between the processes, so the result may be wrong. They continue with the state of the main process. "
    "Pass everything that changes during training to join, and change none of it under `if run.is_main` or by the "
    "clock; `paramserver check` finds such mistakes. Otherwise the cause is another type of CPU or GPU, library "
    "version or number of threads. Then the run is fine, but cannot be repeated bit for bit"
)


#: The connections of all loops of this process.
replicas: list[Replica] = []


def find_server(argument: Server | None) -> Server:
    """Return the server of this process; empty if it trains alone. A rank of torchrun or srun becomes `launch` here."""
    if os.environ.get(PROGRAM_VARIABLE):
        raise RequestError("this file calls join, so it is a script: launch it without --program")
    from_environment = os.environ.get(SERVER_VARIABLE)
    if process.JOB_ID and from_environment:
        return from_environment
    if from_environment and not argument:
        # The user may have set the variable only for commands such as `paramserver status`.
        warn_once(
            log,
            f"this script trains on the server at {from_environment}, because {SERVER_VARIABLE} is set. To train "
            "without a server, unset the variable",
        )
    if (
        not argument
        and process.script_file() is not None
        and (from_environment or (from_environment is None and is_one_of_several(os.environ)))
    ):
        process.launch(*(["--server", from_environment] if from_environment else []))
    return argument or from_environment or ""


@cache
def _identity() -> WorkerIdentity:
    """Return the name that the worker has given this process. It stays the same in all loops."""
    return WorkerIdentity(os.environ[NAME_VARIABLE])


@contextmanager
def script_service(server: Server) -> Iterator[Any]:
    """Yield a stub of `ScriptService`, and translate its errors."""
    address = addresses_of(server)[0]
    try:
        with open_channel(address) as channel:
            yield ScriptServiceStub(channel)  # type: ignore[no-untyped-call]
    except grpc.RpcError as error:
        raise from_rpc_error(error, address) from None


class Replica:
    """The connection of one process to the server of its job. It implements `Peers` for a `Run`.

    The model and the optimizer are in the processes. In each round, the loop takes shards from `next_shard` and writes
    their vectors. The session's thread adds them to those of the other processes, and all receive the same sum.

    A process never skips the sum of a round. If it cannot get one that it has missed, it raises `FellBehind`.

    Args:
        sample: a sample of the framework's arithmetic, which shows whether all processes compute alike.
        job: the job to submit; None if a worker has started this process for one.
    """

    def __init__(self, server: Server, loop: pb.Loop, sample: Sample | None, job: Job | None = None) -> None:
        self.is_main = False
        self._server = server
        self._loop = loop
        self._platform = describe_platform(sample)
        self._identity = _identity() if job is None else WorkerIdentity(new_name())
        self._session = ReplicaSession(self._identity, loop, self._platform)
        self._submitted_job = (
            None if job is None else SelfSubmittedJob(server, job, self._identity.name, self._interrupt)
        )
        loop.job_id = process.JOB_ID if self._submitted_job is None else self._submitted_job.job_id
        self._caller = pb.Caller(job_id=loop.job_id, process=self._identity.name, loop=loop.number)
        #: The round that the loop is in.
        self._round = 0
        #: The result of the loop's round, once it has arrived.
        self._closed_round: RoundClosed | None = None
        #: The newest assignment, which may be for a later round.
        self._assignment: RoundAssigned | None = None
        #: The parts of the newest assignment that the loop has computed.
        self._parts: list[pb.Part] = []
        self._sum: LocalSum | None = None
        self._began_at = 0.0
        self._upload: threading.Thread | None = None
        #: The names of the values that have differed from those of the main process.
        self._drifted_names: set[str] = set()
        self._is_save_due = self.is_finished = False

    def _interrupt(self, error: Exception) -> None:
        self._session.events.put(error)

    def enter(self) -> LoopStart:
        """Connect to the server, and wait until it admits this process.

        Raises:
            RequestError: if this process differs from the running job. The message says how.
            Unreachable: if no server answers.
        """
        admission = self._connect()
        if admission.notice:
            log.warning("%s", admission.notice)
        self._loop.shards = admission.shards
        self._is_save_due = admission.saves
        self.is_finished = admission.is_finished
        self._round = admission.round
        state = self._download(admission.round) if admission.loads else None
        return LoopStart(admission.shards, state, admission.is_finished, admission.is_earlier, admission.takes_over)

    def _connect(self) -> pb.Admission:
        self._session.start(lambda: addresses_of(self._server), OUTAGE_TIMEOUT_S)
        event = self._next_event()
        while not isinstance(event, pb.Admission):
            event = self._next_event()
        if event.is_finished:
            self._session.stop()
        return event

    def _next_event(self) -> pb.Admission | RoundAssigned | RoundClosed:
        event = self._session.events.get()
        if isinstance(event, BaseException):
            raise event
        if isinstance(event, pb.JobEnded):
            if event.status == pb.JOB_STATE_REFUSED:
                raise RequestError(event.reason)
            if self._submitted_job is None:
                process.end()
            error = FellBehind if event.status == pb.JOB_STATE_DONE else JobFailed
            raise error(f"the job was {enum_name(pb.JobState, event.status)}: {event.reason}")
        if isinstance(event, pb.Admission) and event.is_behind:
            raise FellBehind("the others have continued without this process")
        self.is_main = event.message.is_main if isinstance(event, RoundClosed) else event.is_main
        return event

    def next_shard(self, encoding: VectorEncoding | None) -> tuple[int, LocalSum | None] | None:
        """Wait for the next shard to compute, and return it with its vector; None once the round has closed.

        Raises:
            JobFailed: if the job was stopped or has failed.
        """
        session = self._session
        while self._closed_round is None:
            if session.events.empty():
                if self._assignment is None or self._assignment.round != self._round:
                    session.call(session.participant.ask, self._round)
                elif len(self._parts) < len(self._assignment.role.shards):
                    return self._begin_shard(self._assignment, encoding)
            event = self._next_event()
            if isinstance(event, RoundAssigned):
                self._assignment = event
                self._parts = []
                self._sum = None
            elif isinstance(event, RoundClosed):
                self._closed_round = event
            elif event.is_finished:
                raise FellBehind(f"the loop has ended at round {event.round}, and this process is in {self._round}")
        return None

    def _begin_shard(self, assigned: RoundAssigned, encoding: VectorEncoding | None) -> tuple[int, LocalSum | None]:
        role = assigned.role
        participant = self._session.participant
        if not self._parts:
            self._began_at = time.perf_counter()
        if not self._parts and encoding is not None:
            post = partial(self._session.call, participant.post, assigned.attempt, encoding)
            self._sum = LocalSum(role.tree, role.shards, encoding, len(role.reducers), participant.pool, post)
        shard = role.shards[len(self._parts)]
        if self._sum is not None:
            self._sum.begin(shard)
        return shard, self._sum

    def push(self, part: pb.Part) -> None:
        """Finish the current shard. After the last shard of this process, report to the server.

        Raises:
            RequestError: if the attachment is too large.
        """
        size = len(part.attachment)
        max_bytes = MAX_ATTACHED_BYTES // self._loop.shards
        if size > max_bytes:
            raise RequestError(
                f"the values of run.add, run.broadcast or step.state take {size:,} bytes, but each of "
                f"{self._loop.shards} parts may send only {max_bytes:,} at once. Send less, or use a file"
            )
        assert self._assignment is not None
        self._parts.append(part)
        with self._session.at_once():
            if self._sum is not None:
                self._sum.end()
            if len(self._parts) == len(self._assignment.role.shards):
                took_s = time.perf_counter() - self._began_at
                self._session.call(self._session.participant.finish, self._assignment.attempt, self._parts, took_s)

    def finish_round(self, use: UseSum) -> None:
        """Call `use` with the sum of the closed round, and advance to the next round."""
        assert self._closed_round is not None
        message, total = self._closed_round
        self._closed_round = None
        self._sum = None
        if total is None and message.result.vector_bytes:
            raise FellBehind(f"no process has the sum of round {self._round} any more")
        use(None if total is None else total.values, [*message.result.attachments])
        if total is not None and not total.is_intact:
            raise FellBehind(
                f"the others have replaced the sum of round {self._round} while this process was reading it"
            )
        self._round += 1
        self._is_save_due = message.saves

    def checkpoint(self, state: SavableState, is_urgent: bool = False) -> None:
        """Offer the state if a save is due. If the server is unavailable, training continues, and it asks again."""
        if is_urgent or self._is_save_due:
            self._is_save_due = False
            with suppress(Unreachable, NotReady):
                self._offer(state, is_last=False, waits=is_urgent)

    def finish(self, state: SavableState) -> None:
        """Wait until the last state of the main process is saved, and continue with that state."""
        while not self.is_finished:
            try:
                self.is_main = self._offer(state, is_last=True, waits=True).is_main
                self.is_finished = True
            except (Unreachable, NotReady):
                # Reconnect, because a restarted server must admit this process before accepting its state.
                self._session.stop()
                self._session = ReplicaSession(self._identity, self._loop, self._platform)
                self._session.participant.round = self._round
                admission = self._connect()
                if admission.is_finished:
                    self.is_finished = True
                    state.load(self._download(admission.round))
                elif admission.round != self._round:
                    raise FellBehind(f"the others are in round {admission.round}") from None

    def _offer(self, state: SavableState, is_last: bool, waits: bool) -> pb.SaveStateResponse:
        """Send the state if the server wants it, or replace it if it differs from that of the main process."""
        if self._upload is not None:
            self._upload.join()
        offer = pb.SaveStateRequest(
            caller=self._caller, round=self._round, is_last=is_last, digest=state.digest(), origin=state.origin
        )
        chunks: Iterator[bytes] = iter(())
        size = 0
        is_decided = threading.Event()

        def requests() -> Iterator[pb.SaveStateRequest]:
            yield offer
            is_decided.wait()
            yield from (pb.SaveStateRequest(payload=chunk) for chunk in chunks)
            if size:
                yield pb.SaveStateRequest(last=True)

        def upload(call: ExitStack) -> None:
            # Ignore a failed upload: the server will ask for the state again.
            with suppress(ParamserverError), call:
                next(replies, None)

        with ExitStack() as call:
            replies = call.enter_context(script_service(self._server)).SaveState(requests())
            try:
                answer: pb.SaveStateResponse = next(replies)
                if answer.send:
                    size, chunks = state.save()
            finally:
                is_decided.set()
            if waits or size <= _SMALL_STATE_BYTES:
                next(replies, None)
            else:
                self._upload = threading.Thread(None, upload, "paramserver-state", [call.pop_all()], daemon=True)
                self._upload.start()
        if answer.is_behind:
            raise FellBehind("the others have continued without this process")
        if answer.differs and (name := state.load(self._download(offer.round))) not in self._drifted_names:
            self._drifted_names.add(name)
            log.warning(DRIFT_WARNING, name)
        return answer

    def _download(self, round: int) -> Iterator[bytes]:
        request = pb.LoadStateRequest(caller=self._caller, round=round)
        try:
            with script_service(self._server) as stub:
                yield from (reply.payload for reply in stub.LoadState(request))
        except (Unreachable, NotReady) as error:
            raise FellBehind(f"the saved state could not be loaded: {error}") from None

    def leave(self) -> None:
        """Disconnect from the job, and free the vectors."""
        self._session.stop()
        # Replacing the session frees its vectors.
        self._session = ReplicaSession(self._identity, self._loop, self._platform)
        self._assignment = self._closed_round = self._sum = None
        job, self._submitted_job = self._submitted_job, None
        if job is not None:
            # Report an unfinished loop as a SIGTERM rather than a failure, so that other processes can continue.
            job.close(0 if self.is_finished else -15)
