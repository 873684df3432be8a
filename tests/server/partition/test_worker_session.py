"""A worker is disconnected if it does not read, but never because of a burst of messages."""

from __future__ import annotations

import asyncio

import numpy as np

from paramserver.server.controller.controller import Controller
from paramserver.server.partition.worker_session import MAX_BACKLOG_BYTES, MAX_QUEUED_ANSWERS, Session
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.methods import load_nothing
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import decode_server_message

SHARDS = 200

JOB = {
    "task": {"use": "unknown to the server"},
    "data": {"source": "unknown to the server", "shards": SHARDS},
    "train": {"steps": 3, "dtype": "float64"},
}


class Training:
    """A run in its first round, whose one worker holds every shard and asks for acknowledgements."""

    def __init__(self) -> None:
        self.session = Session(pb.Join(protocol=PROTOCOL, worker="w", acknowledge=True))
        self.controller = Controller(
            Snapshot("job", Job.from_dict(JOB)), {"w": self.session}, clock=lambda: 0.0, term=0, load=load_nothing
        )
        self.controller.welcome(self.session)
        for shard in range(SHARDS):
            self.deliver(pb.TrainRequest(pull=pb.PullWork()))
            self.deliver(
                pb.TrainRequest(shard_stats=pb.ShardStats(shard=shard, term=self.term(shard), rows=1, features=1))
            )
        self.deliver(pb.TrainRequest(pull=pb.PullWork()))
        tensors = [pb.Tensor(name="t", shape=[1])]
        self.deliver(pb.TrainRequest(initial=pb.Initial(shard=0, term=self.term(0), tensors=tensors)), 0.0)
        self.deliver(pb.TrainRequest(pull=pb.PullWork()))
        self.read()

    def term(self, shard: int) -> int:
        return self.controller.engine.shards[shard].term

    def push(self, shards: range) -> None:
        """Push the first step of these shards in one message."""
        pushes = [pb.Push(shard=s, term=self.term(s), samples=1, loss=0.5) for s in shards]
        self.deliver(pb.TrainRequest(pushes=pb.Pushes(pushes=pushes)), *[1.0] * len(shards))

    def deliver(self, message: pb.TrainRequest, *values: float) -> None:
        self.controller.on_message(self.session, message, memoryview(np.array(values, "<f8").tobytes()))

    def read(self) -> list[pb.TrainResponse]:
        """Return the messages sent to the worker since the last call."""
        answers = [*self.session._outbox]
        self.session._outbox.clear()
        return [decode_server_message(data)[0] for answer in answers for data in answer]


def test_acknowledgements_of_many_shards_at_once_do_not_disconnect_a_worker() -> None:
    training = Training()
    training.push(range(SHARDS))
    assert not training.session.closed
    told = [message.acknowledged.shard for message in training.read() if message.HasField("acknowledged")]
    assert told == list(range(SHARDS))


def test_a_policy_switch_may_recall_many_steps_at_once() -> None:
    training = Training()
    training.push(range(SHARDS - 1))
    training.controller.change_settings({"backup_workers": 1})
    assert not training.session.closed
    refused = [message.refusal.shard for message in training.read() if message.HasField("refusal")]
    assert sorted(refused) == list(range(SHARDS - 1))


def test_a_worker_that_never_reads_is_disconnected_before_it_costs_much_memory() -> None:
    cuts: list[int] = []
    session = Session(pb.Join(protocol=PROTOCOL, worker="w"), cut=lambda: cuts.append(1))
    sent = 0
    while not session.closed:
        session.send(bytes(10_000), durable=True)
        sent += 1
    assert cuts == [1]
    assert 64 < sent < 10_000
    assert not session._outbox


def test_answers_that_were_read_do_not_count_towards_the_backlog() -> None:
    session = Session(pb.Join(worker="w"))
    answer = bytes(MAX_BACKLOG_BYTES // (4 * MAX_QUEUED_ANSWERS))
    for _ in range(2 * MAX_QUEUED_ANSWERS):
        session.send(answer)
    # The queue is never empty, but it does not grow.
    for _ in range(8 * MAX_QUEUED_ANSWERS):
        asyncio.run(session.next_answer())
        session.send(answer)
    assert not session.closed
    for _ in range(2 * MAX_QUEUED_ANSWERS + 1):
        session.send(answer)
    assert session.closed
