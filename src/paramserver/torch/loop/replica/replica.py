"""One process of a user's loop that trains through a server: submits the job, follows its rounds, saves its state."""

from __future__ import annotations

import logging
import queue
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO

import grpc

from paramserver.client.connection.client import ENDED, Client
from paramserver.client.connection.retry import open_channel
from paramserver.launch.script import notes
from paramserver.models.framework_model import Sample
from paramserver.torch.loop.replica.peers import FellBehind, State, Totals
from paramserver.torch.loop.replica.session import Assigned, ReplicaSession
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import LoopServiceStub
from paramserver.wire.errors import Busy, JobFailed, NotReady, NotSaved, RequestError, Unreachable, from_rpc_error
from paramserver.wire.job.schema import LOOP_TASK, MAX_STEPS, Job
from paramserver.wire.job.states import to_word
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.wire.transport.address import Server, addresses_of
from paramserver.worker.arithmetic import describe_platform
from paramserver.worker.compute import Gradient
from paramserver.worker.options import new_name

log = logging.getLogger(__name__)

#: How long a process waits for its server: long enough for a reboot.
PATIENCE_S = 600.0

#: A process may take this long between two steps, for example to validate, before the others continue without it.
STUCK_S = 1800.0

#: A waiting process checks this often whether the server still has the job.
CHECK_EVERY_S = 1.0

_CHUNK_BYTES = 1 << 20


def loop_job(identity: Mapping[str, str], layout: Layout, shards: int, save_every_s: float, codec: str = "full") -> Job:
    """Return the job of a loop. Processes take part in the same run if all values of `identity` are equal."""
    sections = {
        "task": {"use": LOOP_TASK, "options": dict(identity)},
        "data": {"source": LOOP_TASK, "shards": shards},
        "train": {"steps": MAX_STEPS, "reduce": "sum", "dtype": layout.dtype.name},
        "wire": {"push": codec, "pull": codec},
        # The state is in the processes, and a process without shards would miss the sums.
        "server": {"durability": "none", "balance": "processes", "stuck_s": STUCK_S, "snapshot_every_s": save_every_s},
    }
    return Job.from_dict(sections)


class Replica:
    """The connection of one process of a user's loop to its server. It implements `Peers` for a `Run`.

    The server only adds vectors: the model and the optimizer are in the processes. In each round, the loop takes
    shards from `next_shard` and pushes their gradients, and every process receives the same sum.

    Invariants:
        - Any process submits the job if the server has none, so the processes can start in any order. A process
          refuses to join a running job of another script or model.
        - A process never skips the sum of a round. If it has missed one, it raises `FellBehind`.

    Args:
        job: the result of `loop_job`.
        sample: a sample of the framework's arithmetic, which shows whether all processes compute alike.
    """

    def __init__(
        self, server: Server, job: Job, layout: Layout, sample: Sample | None, transport: str = "auto"
    ) -> None:
        self.is_main = False
        self._server, self._job, self._job_id = server, job, ""
        self._name = new_name()
        self._session = ReplicaSession(self._name, job, layout, describe_platform(sample), transport)
        self._client = Client(server, PATIENCE_S)
        #: The shard that the loop computes, or the first one of the next round.
        self._assigned: Assigned | None = None
        self._checked_round = -1
        self._has_drifted = False

    def enter(self) -> BinaryIO | None:
        """See `Peers`.

        Raises:
            RequestError: if the server runs another job. The message says what differs.
            Unreachable: if no server answers.
        """
        notes.forward_warnings()
        self._submit()
        self._session.start(lambda: addresses_of(self._server), PATIENCE_S)
        while not isinstance(event := self._next_event(), pb.JobStarted):
            pass
        admission = event.admission
        self.is_main = admission.is_main
        notes.send(notes.Note("joined", self.is_main, self._job.data.shards, admission.loads))
        file = self._download(admission.round) if admission.loads else None
        self._session.round = admission.round
        return file

    def _submit(self) -> None:
        """Start the job of this run, unless the server has it."""
        while True:
            status = self._client.status()
            if status.job_id and status.state not in ENDED:
                check_same_run(self._job, Job.from_json(status.job_json), self._client.address)
                return
            server = self._job.server.model_copy(update={"partitions": len(status.partitions) or 1})
            # Another process of the run may be faster.
            with suppress(Busy):
                self._client.submit(self._job.model_copy(update={"server": server}).with_all_set())
                return

    def _next_event(self) -> pb.JobStarted | Assigned:
        while True:
            try:
                event = self._session.events.get(timeout=CHECK_EVERY_S)
            except queue.Empty:
                # A restarted server has no job. The session's end of a stopped job arrives long before this.
                self._submit()
                continue
            if isinstance(event, BaseException):
                raise event
            if not isinstance(event, pb.JobEnded):
                self._job_id = event.job_id if isinstance(event, pb.JobStarted) else self._job_id
                return event
            # A job is done if the other processes have left. This one then continues in the next job.
            if event.status != pb.JOB_STATE_DONE:
                raise JobFailed(f"the job was {to_word(pb.JobState, event.status)}: {event.reason}")

    def next_shard(self) -> tuple[int, dict[str, Array]] | None:
        """See `Peers`.

        Raises:
            JobFailed: if the job was stopped or has failed.
        """
        own = self._session.round
        while self._assigned is None:
            event = self._next_event()
            if isinstance(event, Assigned):
                if event.round.is_main != self.is_main:
                    notes.send(notes.Note("role", event.round.is_main))
                self._assigned, self.is_main = event, event.round.is_main
            elif event.admission.round != own and event.admission.loads:
                raise FellBehind(f"the run continues at round {event.admission.round}, and this process is in {own}")
        round = self._assigned.round
        if round.number == own:
            return self._assigned.shard, self._assigned.out
        if round.number - 1 != own or not round.has_sum:
            raise FellBehind(f"the others are in round {round.number}, and this process is in {own}")
        return None

    def push(self, totals: Totals) -> None:
        """See `Peers`."""
        assigned, self._assigned = self._assigned, None
        assert assigned is not None
        # A push has at least one sample, but a shard of a short batch may have no rows.
        assigned.result.set_result(Gradient(totals.loss, {}, totals.rows + 1, totals.weight, is_packed=True))

    def take_sum(self, use: Callable[[dict[str, Array], Totals], None]) -> None:
        """See `Peers`."""
        assert self._assigned is not None
        round = self._assigned.round
        use(self._assigned.vector, Totals(round.loss, round.weight, round.samples - self._job.data.shards))
        if not self._assigned.is_intact():
            raise FellBehind(f"the others have finished round {round.number} while this process was reading its sum")
        self._session.round = round.number

    def checkpoint(self, state: State, is_last: bool = False) -> None:
        """See `Peers`. If the server cannot take the state, training continues."""
        round = self._session.round
        assert round is not None
        is_asked = self._assigned is not None and self._assigned.round.saves and round != self._checked_round
        if not (is_asked or is_last):
            return
        self._checked_round = round
        try:
            differs = self._offer(pb.SaveStateRequest(round=round, is_last=is_last, digest=state.digest()), state)
        except (Unreachable, JobFailed, NotSaved) as error:
            log.warning("the state after round %d is not saved: %s", round, error)
            return
        if differs:
            with self._download(round) as file:
                state.load(file)
            if not self._has_drifted:
                self._has_drifted = True
                log.warning("%s", DRIFTED)

    def _offer(self, offer: pb.SaveStateRequest, state: State) -> bool:
        """Send the state if the server wants it. Return whether it differs from one that the server has."""
        offer.job_id, offer.worker, is_decided = self._job_id, self._name, threading.Event()
        with self._stub() as stub, tempfile.TemporaryFile() as file:

            def requests() -> Iterator[pb.SaveStateRequest]:
                yield offer
                is_decided.wait()
                if is_written:
                    yield from (
                        pb.SaveStateRequest(payload=part) for part in iter(lambda: file.read(_CHUNK_BYTES), b"")
                    )
                    yield pb.SaveStateRequest(last=True)

            is_written, replies = False, stub.SaveState(requests())
            try:
                answer = next(replies)
                if answer.send:
                    state.save(file)
                    file.seek(0)
                    is_written = True
            finally:
                is_decided.set()
            # The call ends when the state is on disk.
            next(replies, None)
        return bool(answer.differs)

    def _download(self, round: int) -> BinaryIO:
        file = tempfile.TemporaryFile()  # noqa: SIM115 (the caller closes it)
        try:
            with self._stub() as stub:
                for reply in stub.LoadState(pb.LoadStateRequest(job_id=self._job_id, round=round)):
                    file.write(reply.payload)
        except (Unreachable, JobFailed, NotReady) as error:
            file.close()
            raise FellBehind(f"the state of round {round} could not be loaded: {error}") from None
        file.seek(0)
        return file

    @contextmanager
    def _stub(self) -> Iterator[Any]:
        address = addresses_of(self._server)[0]
        try:
            with open_channel(address) as channel:
                yield LoopServiceStub(channel)  # type: ignore[no-untyped-call]
        except grpc.RpcError as error:
            raise from_rpc_error(error, address) from None

    def leave(self) -> None:
        """See `Peers`."""
        notes.send(notes.Note("left", self.is_main))
        self._session.stop()
        self._assigned = None
        self._client.close()


DRIFTED = (
    "the state of this process differed from that of the main process, and was replaced by it. Check that you have "
    "passed everything to `join` that changes during training, such as schedulers and counters: otherwise the "
    "processes train differently. If you have, the cause is another type of CPU or GPU, library version or number of "
    "threads. The run continues, but cannot be repeated bit for bit"
)


def check_same_run(own: Job, running: Job, address: str) -> None:
    """Check that the job on a server belongs to the same run as this process.

    Raises:
        RequestError: naming what differs.
    """
    advice = f"wait for its end, or stop it with `paramserver stop JOB --server {address}`"
    if not running.is_loop:
        raise RequestError(f"the server at {address} trains {running.task.use}; {advice}")
    ours, theirs = ({**job.task.options, "number of shards": job.data.shards} for job in (own, running))
    if differing := [key for key in ours | theirs if ours.get(key) != theirs.get(key)]:
        differences = "; ".join(f"{key}: {ours.get(key)} here, {theirs.get(key)} there" for key in differing)
        raise RequestError(
            f"the server at {address} runs another training ({differences}). Start the same script in the same "
            f"way, or {advice}"
        )
