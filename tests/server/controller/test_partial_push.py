"""A policy switch while a push has only partly arrived."""

from __future__ import annotations

import numpy as np

from paramserver.server.controller.controller import Controller
from paramserver.server.partition.update import CHUNK_BYTES
from paramserver.server.partition.worker_session import Session
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.methods import load_nothing
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Layout
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import decode_server_message

SIZE = CHUNK_BYTES // 4 + 1


class PartialPush:
    """A worker that has sent the first of the two chunks of a push."""

    def __init__(self) -> None:
        train = {"steps": 9, "mode": "async"}
        job = Job.from_dict({"task": {"use": "t"}, "data": {"source": "d", "shards": 1}, "train": train})
        self.session = Session(pb.Join(protocol=PROTOCOL, worker="w"))
        self.controller = Controller(
            Snapshot("job", job), {"w": self.session}, clock=lambda: 0.0, term=0, load=load_nothing
        )
        self.controller.welcome(self.session)
        self.values = np.zeros(SIZE, np.float32)
        self.deliver(pull=pb.PullWork())
        self.deliver(shard_stats=pb.ShardStats(shard=0, term=1, rows=1, features=1))
        self.deliver(pull=pb.PullWork())
        tensors = Layout([("t", (SIZE,))], "float32").to_proto()
        for chunk in (0, 1):
            self.send(chunk, initial=pb.Initial(shard=0, term=1, tensors=tensors, offset=chunk * (SIZE - 1)))
        self.deliver(pull=pb.PullWork())
        self.session._outbox.clear()
        self.push(0)

    def deliver(self, payload: memoryview | None = None, **kind: object) -> None:
        self.controller.on_message(
            self.session, pb.TrainRequest(**kind), memoryview(b"") if payload is None else payload
        )

    def send(self, chunk: int, **kind: object) -> None:
        values = self.values[: SIZE - 1] if chunk == 0 else self.values[SIZE - 1 :]
        self.deliver(memoryview(values.tobytes()), **kind)

    def push(self, chunk: int) -> None:
        self.send(chunk, push=pb.Push(shard=0, term=1, samples=1, offset=chunk * (SIZE - 1), pull=chunk == 1))

    @property
    def answers(self) -> list[str]:
        sent = [decode_server_message(data)[0] for answer in self.session._outbox for data in answer]
        return [
            pb.Refusal.Code.Name(message.refusal.code).removeprefix("CODE_") if message.HasField("refusal") else "work"
            for message in sent
            if message.HasField("refusal") or message.work.last
        ]


def test_a_policy_switch_refuses_a_partly_received_push() -> None:
    half = PartialPush()
    half.controller.change_settings({"max_delay": 5})
    half.push(1)
    assert half.controller.engine.version == 0
    # Without the refusal, the worker would skip the new assignment as a duplicate.
    assert half.answers == ["STALE", "work"]
    half.push(0)
    half.push(1)
    assert half.controller.engine.version == 1
