"""A worker pushes nothing if the server's θ is not the one that its messages name."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import PeerGone
from paramserver.wire.job.program import program_job, tables_of
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import Table, tables_to_proto
from paramserver.wire.tensors.layout import Layout
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.shared_memory import AVAILABLE, MemoryOffer, SharedVector
from paramserver.worker.exchange.gradient import Gradient
from paramserver.worker.exchange.row_bundles import Bundle
from paramserver.worker.exchange.server import Server
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.program_session import Event, ProgramSession, PullRows, Push, Request, Rows, Step
from paramserver.worker.session import WorkerSession
from tests.worker.scripted_server import ScriptedStream

FLOAT64 = np.dtype(np.float64)
JOB_FILE = Job.from_dict(
    {"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear"}, "train": {"dtype": "float64"}}
)
PROGRAM = program_job({"w": (2,)}, {}, 1, True, {"dtype": "float64"})
PROGRAM_WITH_TABLE = program_job({"w": (2,)}, {"t": Table(1)}, 1, True, {"dtype": "float64"})

needs_shared_memory = pytest.mark.skipif(not AVAILABLE, reason="this system has no memory to share")


class Worker:
    """A job file's worker or a program, which follows a scripted server. Its gradients are ones."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._offer = MemoryOffer()
        self._needs_rows = job is PROGRAM_WITH_TABLE
        self.events: list[Event] = []
        #: Called while a gradient is computed.
        self.meanwhile: Callable[[], None] = lambda: None

    @property
    def pushed_versions(self) -> list[int]:
        return [message.push.version for message in self.stream.said if message.HasField("push")]

    def follow(self, messages: Iterable[pb.TrainResponse]) -> None:
        def conversation() -> Iterator[pb.TrainResponse]:
            welcome = pb.Welcome(protocol=PROTOCOL, chunk_bytes=1 << 20, memory_secret=self._offer.secret)
            yield pb.TrainResponse(welcome=welcome)
            self._memory = self._offer.accept()
            yield pb.TrainResponse(job=pb.JobStarted(job_id="j", job_json=self._job.to_json(), heartbeat_s=100.0))
            yield from messages

        self.stream: Any = ScriptedStream(conversation())
        if self._job.program is None:
            session = WorkerSession(WorkerIdentity("w"), Access.unrestricted(), self._compute)
            # After short steps, a worker sends all its gradients in one message.
            session.runner.last_step_s = 0.0
            asyncio.run(session.follow(self.stream))
        else:
            asyncio.run(ProgramSession(WorkerIdentity("w", program="j"), None, self).follow(self.stream))

    def shared_layout(self, theta: SharedVector, moves: bool) -> pb.TrainResponse:
        """Send θ's memory, and return the message that names it. Call it while the worker follows the script."""
        assert self._memory is not None
        return layout(theta=self._memory.send(theta), moves=moves)

    async def _compute(self, *_arguments: object) -> Gradient:
        self.meanwhile()
        return Gradient(1.0, {"w": np.ones(2)}, 1)

    def on_event(self, event: Event) -> None:
        self.events.append(event)

    async def next_request(self, step: Step) -> Request:
        if self._needs_rows and not isinstance(self.events[-1], Rows):
            return PullRows([Bundle(1, {"t": 0}, [0, 1], np.array([7]))])
        return Push(await self._compute(), step.version, 0.0)


@pytest.fixture(params=[JOB_FILE, PROGRAM], ids=["job file", "program"])
def worker(request: pytest.FixtureRequest) -> Worker:
    return Worker(request.param)


def layout(job_id: str = "j", store_id: int = 1, **fields: Any) -> pb.TrainResponse:
    tensors = [pb.Tensor(name="w", shape=[2])]
    return pb.TrainResponse(layout=pb.Layout(tensors=tensors, job_id=job_id, store_id=store_id, **fields))


def chunk(version: int, values: int, offset: int = 0, store_id: int = 1) -> pb.TrainResponse:
    """Return a message with this number of values of θ."""
    return pb.TrainResponse(work=pb.Work(version=version, offset=offset, store_id=store_id), payload=bytes(8 * values))


def work(version: int, values: int = 0, offset: int = 0, store_id: int = 1) -> pb.TrainResponse:
    """Return the last message of an answer, which assigns a gradient."""
    message = chunk(version, values, offset, store_id)
    message.work.last = True
    message.work.assignments.add(kind=pb.Assignment.KIND_GRADIENT, term=1, step=version)
    return message


def shared_theta(version: int) -> SharedVector:
    theta = SharedVector.create(2, FLOAT64)
    theta.sequence[0] = 2 * version
    return theta


def test_a_worker_pushes_if_all_of_theta_has_arrived(worker: Worker) -> None:
    worker.follow([layout(), work(4, 2), chunk(5, 1), work(5, 1, offset=1)])
    assert worker.pushed_versions == [4, 5]


@pytest.mark.parametrize(
    ("messages", "reason"),
    [
        pytest.param([layout(job_id="other"), work(5, 2)], "another job", id="another job"),
        pytest.param([layout(), work(5, 2, store_id=2)], "replaced it", id="another store"),
        pytest.param([layout(), chunk(5, 1, store_id=2), work(5, 1, 1)], "replaced it", id="a chunk of another store"),
        pytest.param([layout(), work(0)], "only 0 of its 2 values have version 0", id="no values"),
        pytest.param([layout(), work(5, 1)], "only 1 of its 2 values", id="no end"),
        pytest.param([layout(), work(5, 1, 1)], "only 0 of its 2 values", id="no beginning"),
        pytest.param([layout(), chunk(4, 2), work(5)], "only 0 of its 2 values", id="an older version"),
        pytest.param([layout(), chunk(4, 1), work(5, 1, 1)], "only 0 of its 2 values", id="two versions"),
        pytest.param(
            [layout(), chunk(5, 2), layout(store_id=2), work(5, store_id=2)], "only 0", id="the previous store's values"
        ),
    ],
)
def test_wrong_messages_of_theta_get_no_push(worker: Worker, messages: list[pb.TrainResponse], reason: str) -> None:
    with pytest.raises(PeerGone, match=reason):
        worker.follow(messages)
    assert worker.pushed_versions == []


@needs_shared_memory
@pytest.mark.parametrize("moves", [False, True], ids=["read in place", "copied"])
@pytest.mark.parametrize(("lie", "reason"), [(work(5), "version 4, not 5"), (work(4, store_id=2), "replaced it")])
def test_abandoned_shared_memory_gets_no_push(worker: Worker, moves: bool, lie: pb.TrainResponse, reason: str) -> None:
    def messages() -> Iterator[pb.TrainResponse]:
        yield worker.shared_layout(shared_theta(4), moves)
        yield work(4)
        yield lie

    with pytest.raises(PeerGone, match=reason):
        worker.follow(messages())
    assert worker.pushed_versions == [4]


@needs_shared_memory
@pytest.mark.parametrize("sequence", [9, 10], ids=["during an update", "after an update"])
def test_a_gradient_is_dropped_if_theta_has_changed_in_place(worker: Worker, sequence: int) -> None:
    theta = shared_theta(4)

    def messages() -> Iterator[pb.TrainResponse]:
        yield worker.shared_layout(theta, moves=False)
        worker.meanwhile = lambda: theta.sequence.fill(sequence)
        yield work(4)
        assert worker.stream.said[-1].HasField("pull")
        worker.meanwhile = lambda: None
        theta.sequence[0] = 10
        yield work(5)

    worker.follow(messages())
    assert worker.pushed_versions == [5]
    if worker.events:
        refusals = [(event.code, event.step) for event in worker.events if isinstance(event, pb.Refusal)]
        assert refusals == [(pb.Refusal.CODE_FENCED, 4)]


@needs_shared_memory
@pytest.mark.parametrize(("sequence", "pushes"), [(8, [2]), (10, [])], ids=["unchanged", "changed"])
def test_gradients_in_one_message_are_dropped_if_theta_has_changed_in_place(sequence: int, pushes: list[int]) -> None:
    worker, theta = Worker(JOB_FILE), shared_theta(4)
    worker.meanwhile = lambda: theta.sequence.fill(sequence)
    two_shards = work(4)
    two_shards.work.assignments.add(kind=pb.Assignment.KIND_GRADIENT, shard=1, term=2, step=4)

    def messages() -> Iterator[pb.TrainResponse]:
        yield worker.shared_layout(theta, moves=False)
        yield two_shards

    worker.follow(messages())
    assert [len(message.pushes.pushes) for message in worker.stream.said if message.HasField("pushes")] == pushes
    assert worker.pushed_versions == []


@pytest.mark.parametrize(
    ("rows", "reason"),
    [
        (pb.Rows(number=1, version=5, store_id=2), "replaced it"),
        (pb.Rows(number=1, version=4, store_id=1), "version 4, not 5"),
    ],
)
def test_rows_of_another_theta_never_reach_the_program(rows: pb.Rows, reason: str) -> None:
    worker = Worker(PROGRAM_WITH_TABLE)
    tables = tables_to_proto(tables_of(PROGRAM_WITH_TABLE))
    with pytest.raises(PeerGone, match=reason):
        worker.follow([layout(tables=tables), work(5, 2), pb.TrainResponse(rows=rows, payload=bytes(8))])
    assert worker.events[-1] == Rows(None)
    assert worker.pushed_versions == []


@pytest.mark.parametrize(
    ("messages", "reason"),
    [
        pytest.param([layout(), work(4, 2)], "version 4, not 5", id="an older version"),
        pytest.param([work(5, 2)], "another job", id="no layout"),
        pytest.param(
            [layout(), chunk(5, 2), layout(store_id=2), work(5, store_id=2)], "only 0", id="the previous store's values"
        ),
    ],
)
def test_a_wrong_answer_of_a_follower_is_rejected(messages: list[pb.TrainResponse], reason: str) -> None:
    messages[-1].work.number = 1
    stream: Any = ScriptedStream(messages)
    follower = Server(stream)
    follower.start_job("j")
    follower.hold(Layout([("w", (2,))], "float64"), np.empty(2), None)
    with pytest.raises(PeerGone, match=reason):
        asyncio.run(follower.pull(5, in_step=False))
