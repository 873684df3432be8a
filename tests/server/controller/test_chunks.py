"""Chunks are longer on a data channel, so the same bytes need fewer messages."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.server.controller.controller import Controller
from paramserver.server.partition.store import Store
from paramserver.server.partition.update import CHUNK_BYTES
from paramserver.server.partition.worker_session import Session
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.methods import BUILT_IN, load_nothing
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Layout
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import decode_server_message, whole

CHUNK = CHUNK_BYTES // 4


def make_store(size: int, shards: int, wire: str = "full") -> Store:
    sections = {"task": {"use": "m"}, "data": {"source": "d", "shards": shards}, "wire": {"push": wire, "pull": wire}}
    layout = Layout([("t", (size,))], "float32")
    return Store(Job.from_dict(sections), BUILT_IN, layout, [np.arange(size, dtype=np.float32)], 9)


@pytest.mark.parametrize(
    ("size", "shards", "times"),
    [
        (10, 1, 1),
        (2 * CHUNK, 2, 1),
        (2 * CHUNK, 2 * 4, 4),
        (4 * CHUNK, 1, 1),
        (2 * 4 * CHUNK, 1, 2),
        (4 * CHUNK, 3, 3),
        (20 * CHUNK, 64, 4),
    ],
)
def test_chunk_size_grows_only_while_a_round_has_enough_chunks(size: int, shards: int, times: int) -> None:
    store = make_store(size, shards)
    assert (store.chunk_for(False), store.chunk_for(True)) == (CHUNK, times * CHUNK)
    assert store.describe(memory=None).chunk_bytes == times * CHUNK_BYTES


@pytest.mark.parametrize("wire", ["full", "bf16"])
def test_theta_is_the_same_in_the_chunks_of_both_transports(wire: str) -> None:
    store = make_store(7 * CHUNK + 5, 4, wire)
    unit = CHUNK if wire == "full" else 2 * CHUNK
    read = []
    for is_beside in (False, True, False):
        messages = store.messages(pb.TrainResponse(work=pb.Work(version=0, last=True)), is_beside)
        decoded = [decode_server_message(whole(message)) for message in messages]
        long = store.chunk_for(is_beside)
        assert [message.work.offset for message, _ in decoded] == list(range(0, store.theta.size, long))
        assert [message.work.last for message, _ in decoded] == [False] * (len(decoded) - 1) + [True]
        read.append(b"".join(payload for _, payload in decoded))
    assert store.chunk_for(True) > unit == store.chunk_for(False)
    assert read[0] == read[1] == read[2]
    assert len(read[0]) == store.theta_nbytes


class OnChannel(Session):
    """A session whose messages travel on a data channel."""

    has_channel = True


class Pushing:
    """A worker that has been given the one step of its one shard."""

    size = 8 * CHUNK + 1

    def __init__(self, session: Session) -> None:
        sections = {"task": {"use": "t"}, "data": {"source": "d", "shards": 1}, "train": {"steps": 9}}
        self.session = session
        job = Job.from_dict(sections)
        self.controller = Controller(Snapshot("job", job), {"w": session}, clock=lambda: 0.0, term=0, load=load_nothing)
        self.controller.welcome(session)
        self.deliver(pull=pb.PullWork())
        self.deliver(shard_stats=pb.ShardStats(shard=0, term=1, rows=1, features=1))
        self.deliver(pull=pb.PullWork())
        tensors = Layout([("t", (self.size,))], "float32").to_proto()
        self.deliver(np.zeros(self.size, np.float32), initial=pb.Initial(shard=0, term=1, tensors=tensors))
        self.deliver(pull=pb.PullWork())
        #: The offsets of the chunks of θ. The messages before θ have no offset.
        self.starts = [message.work.offset for message in self.sent if message.work.offset]
        session._outbox.clear()

    @property
    def sent(self) -> list[pb.TrainResponse]:
        return [decode_server_message(whole(data))[0] for answer in self.session._outbox for data in answer]

    def deliver(self, payload: np.ndarray | None = None, **kind: object) -> None:
        data = memoryview(b"") if payload is None else payload.data.cast("B")
        self.controller.on_message(self.session, pb.TrainRequest(**kind), data)

    def push(self, offset: int, count: int) -> None:
        term = self.controller.engine.shards[0].term
        self.deliver(np.ones(count, np.float32), push=pb.Push(shard=0, term=term, samples=1, offset=offset))

    @property
    def refusals(self) -> list[str]:
        return [message.refusal.reason for message in self.sent if message.HasField("refusal")]


@pytest.mark.parametrize(("session", "times", "other"), [(Session, 1, 2), (OnChannel, 2, 1)], ids=["stream", "beside"])
def test_theta_and_pushes_must_use_the_chunk_size_of_their_transport(
    session: type[Session], times: int, other: int
) -> None:
    worker = Pushing(session(pb.Join(protocol=PROTOCOL, worker="w")))
    assert worker.controller.store is not None
    assert worker.controller.store.chunk_for(True) == 2 * CHUNK
    assert worker.starts == list(range(times * CHUNK, worker.size, times * CHUNK))
    worker.push(0, other * CHUNK)
    [refusal] = worker.refusals
    assert f"a chunk of {other * CHUNK} values came at offset 0; {times * CHUNK} values at offset 0" in refusal
    worker.deliver(pull=pb.PullWork())
    for start in range(0, worker.size, times * CHUNK):
        worker.push(start, min(times * CHUNK, worker.size - start))
    assert worker.controller.engine.version == 1
    assert len(worker.refusals) == 1
