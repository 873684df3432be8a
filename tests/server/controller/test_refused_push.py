"""A push with invalid values is refused and does not change the sum of the round."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.server.controller.controller import Controller
from paramserver.server.partition.worker_session import Session
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.methods import load_nothing
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.features import PROTOCOL

JOB = {
    "task": {"use": "unknown to the server"},
    "data": {"source": "unknown to the server", "shards": 2},
    "train": {"steps": 1, "dtype": "float64", "reduce": "sum"},
    "optimizer": {"learning_rate": 1.0},
}


class Training:
    """A run in its first round, with one worker that holds both shards, without a network."""

    def __init__(self) -> None:
        self.session = Session(pb.Join(protocol=PROTOCOL, worker="w"))
        self.controller = Controller(
            Snapshot("job", Job.from_dict(JOB)), {"w": self.session}, clock=lambda: 0.0, term=0, load=load_nothing
        )
        self.controller.welcome(self.session)
        for shard in range(2):
            self.pull()
            shard_stats = pb.ShardStats(shard=shard, term=self._term(shard), rows=1, features=1)
            self._deliver(pb.TrainRequest(shard_stats=shard_stats))
        self.pull()
        initial = pb.Initial(shard=0, term=self._term(0), tensors=[pb.Tensor(name="t", shape=[1])])
        self._deliver(pb.TrainRequest(initial=initial), 0.0)
        self.pull()
        assert self.controller.engine.phase == "train"

    def pull(self) -> None:
        self._deliver(pb.TrainRequest(pull=pb.PullWork()))

    def push(self, shard: int, value: float, **numbers: float) -> None:
        fields = {"version": 0, "samples": 1, "loss": 0.5, **numbers}
        push = pb.Push(shard=shard, term=self._term(shard), step=0, **fields)
        self._deliver(pb.TrainRequest(push=push), value)

    def _term(self, shard: int) -> int:
        return self.controller.engine.shards[shard].term

    def _deliver(self, message: pb.TrainRequest, *values: float) -> None:
        self.controller.on_message(self.session, message, memoryview(np.array(values, "<f8").tobytes()))


BAD = [{"samples": 0}, {"loss": float("nan")}, {"version": 1}]


@pytest.mark.parametrize("numbers", BAD, ids=str)
def test_only_the_valid_push_after_a_refused_one_counts(numbers: dict[str, float]) -> None:
    training = Training()
    training.push(0, 1000.0, **numbers)
    assert training.controller.engine.workers["w"].rejected == {"numbers": 1}
    # The refused step is assigned again.
    training.pull()
    training.push(0, 1.0)
    training.push(1, 2.0)
    assert training.controller.engine.is_scoring_result
    assert training.controller.store is not None
    assert training.controller.store.theta.tolist() == [-3.0]


@pytest.mark.parametrize("numbers", BAD, ids=str)
def test_a_worker_that_keeps_sending_invalid_values_gets_no_more_work(numbers: dict[str, float]) -> None:
    training = Training()
    for _ in range(3):
        training.push(0, 1000.0, **numbers)
        training.pull()
    # The job has no other worker, so it ends, and says why.
    assert training.controller.engine.phase == "failed"
    assert "3 bad pushes" in training.controller.engine.reason
