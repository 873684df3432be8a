"""If an update fails on the server, the job ends with the reason and no worker keeps waiting."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from paramserver.server.controller.controller import Controller
from paramserver.server.controller.inbox import Resumption
from paramserver.server.partition import worker_session as session
from paramserver.server.partition.worker_session import MAX_QUEUED_THETA_ANSWERS, Session
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.methods import load_nothing
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import decode_server_message

JOB: dict[str, Any] = {
    "task": {"use": "unknown to the server"},
    "data": {"source": "unknown to the server", "shards": 1},
    "train": {"steps": 5, "dtype": "float64"},
}


class Training:
    """A run in its first round with one worker, without a network."""

    def __init__(self) -> None:
        self.session = Session(pb.Join(protocol=PROTOCOL, worker="w"))
        self.now = 0.0
        self.controller = Controller(
            Snapshot("job", Job.from_dict(JOB)), {"w": self.session}, clock=lambda: self.now, term=0, load=load_nothing
        )
        self.controller.welcome(self.session)
        self.deliver(pb.TrainRequest(pull=pb.PullWork()))
        self.deliver(pb.TrainRequest(shard_stats=pb.ShardStats(shard=0, term=1, rows=1, features=1)))
        self.deliver(pb.TrainRequest(pull=pb.PullWork()))
        tensors = [pb.Tensor(name="t", shape=[2])]
        self.deliver(pb.TrainRequest(initial=pb.Initial(shard=0, term=1, tensors=tensors)), 1.0, 2.0)
        self.read()
        self.deliver(pb.TrainRequest(pull=pb.PullWork()))
        self.read()

    def push(self, step: int) -> None:
        push = pb.Push(shard=0, term=1, step=step, version=step, samples=1, loss=0.5, pull=True)
        self.deliver(pb.TrainRequest(push=push), 1.0, 1.0)

    def deliver(self, message: pb.TrainRequest, *values: float) -> None:
        self.controller.on_message(self.session, message, memoryview(np.array(values, "<f8").tobytes()))

    def read(self) -> list[pb.TrainResponse]:
        """Return the messages sent to the worker since the last call."""
        return read(self.session)


def read(session: Session) -> list[pb.TrainResponse]:
    """Return the messages sent to a worker since the last call."""
    answers = [*session._outbox]
    session._outbox.clear()
    return [decode_server_message(data)[0] for answer in answers for data in answer]


@pytest.mark.parametrize("order", ["no failure", "failure first", "saved first"])
def test_a_job_that_runs_out_of_memory_keeps_its_state_unless_a_follower_has_failed(order: str) -> None:
    training = Training()
    training.push(0)
    controller = training.controller
    follower: Any = SimpleNamespace(partition=1, name="server 1")

    def report(**kind: dict[str, str]) -> None:
        controller.on_follower_report(follower, pb.FollowResponse(**kind))

    def report_during_an_event() -> None:
        report(out_of_memory={"reason": "has no memory"})
        if order == "failure first":
            report(broken={"reason": "division by zero"})

    # The state is saved only after the current event.
    controller.inbox.put(Resumption(report_during_an_event))
    if order == "saved first":
        report(broken={"reason": "division by zero"})
    assert controller.phase == "failed"
    assert (controller.last_state is not None) == (order == "no failure")


def test_an_update_that_fails_ends_the_job_with_the_reason(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    training = Training()
    training.push(0)
    training.read()
    store = training.controller.store
    assert store is not None
    before = int(store._shared.sequence[0])
    assert store.is_whole

    def fail(*_: object) -> None:
        raise MemoryError("no room for the gradient")

    monkeypatch.setattr(store.updater, "run_on_threads", fail)
    training.push(1)
    engine = training.controller.engine
    assert engine.phase == "failed"
    assert engine.reason == "the server failed at version 2: MemoryError: no room for the gradient"
    ended = [message.ended for message in training.read() if message.HasField("ended")]
    assert [(e.status, e.reason) for e in ended] == [(pb.JOB_STATE_FAILED, engine.reason)]
    assert "no room for the gradient" in caplog.text
    # A reader of the shared memory must not wait for the end of this update.
    assert int(store._shared.sequence[0]) == before + 2
    assert not store.is_whole, "θ may be changed in part"
    assert training.controller.snapshot().parameters is None, "and must not be kept"
    # The server keeps running. It refuses later messages without failing again.
    training.push(2)
    assert engine.phase == "failed"


def test_parameters_that_do_not_fit_in_memory_end_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("os.pwrite", refuse)
    monkeypatch.setattr("paramserver.wire.transport.shared_memory.AVAILABLE", True)
    training = Training()
    assert training.controller.engine.phase == "failed"
    assert "there is no room for 2 parameters: [Errno 28] No space left on device" in training.controller.engine.reason


def test_a_server_that_cannot_begin_ends_the_job(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*_: object) -> None:
        raise ImportError("Numba needs NumPy 2.1 or less")

    monkeypatch.setattr("paramserver.server.partition.first_parameters.Store", refuse)
    training = Training()
    assert training.controller.engine.phase == "failed"
    assert training.controller.engine.reason.endswith("parameters: ImportError: Numba needs NumPy 2.1 or less")
    assert "the job cannot start" in caplog.text


def test_invalid_parameters_end_only_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise ValueError("of a kind that nobody thought of")

    monkeypatch.setattr("paramserver.server.partition.first_parameters.is_finite", refuse)
    runs: list[Controller] = []
    welcome = Controller.welcome

    def remembered(controller: Controller, joined: Session) -> None:
        runs.append(controller)
        welcome(controller, joined)

    monkeypatch.setattr(Controller, "welcome", remembered)
    with pytest.raises(ValueError, match="nobody thought of"):
        Training()
    assert runs[0].engine.phase == "initialise"


def test_a_failure_between_two_updates_ends_the_job_too(monkeypatch: pytest.MonkeyPatch) -> None:
    training = Training()

    def fail(_: object) -> None:
        raise RuntimeError("a bug")

    monkeypatch.setattr(training.controller.history, "record", fail)
    training.push(0)
    assert training.controller.engine.phase == "failed"
    assert "RuntimeError: a bug" in training.controller.engine.reason
    assert training.controller.store is not None
    assert training.controller.store.is_whole


def test_parameters_do_not_pile_up_for_a_worker_that_reads_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    # θ is small here, and must not be mistaken for a refusal.
    monkeypatch.setattr(session, "SMALL_ANSWER_BYTES", 0)
    training = Training()
    cuts: list[int] = []
    training.session.cut = lambda: cuts.append(1)
    for number in range(20):
        training.deliver(pb.TrainRequest(pull=pb.PullWork()))
        assert len(training.session._outbox) <= MAX_QUEUED_THETA_ANSWERS
        assert bool(cuts) == (number >= MAX_QUEUED_THETA_ANSWERS)
    assert training.session.closed
    assert training.read() == []


def test_training_does_not_start_if_the_data_of_workers_differ() -> None:
    sessions = {name: Session(pb.Join(protocol=PROTOCOL, worker=name)) for name in ("a", "b")}
    controller = Controller(
        Snapshot("job", Job.from_dict(JOB | {"data": {"source": "x", "shards": 2}})),
        sessions,
        clock=float,
        term=0,
        load=load_nothing,
    )
    described = []
    for each in sessions.values():
        controller.welcome(each)
        controller.on_message(each, pb.TrainRequest(pull=pb.PullWork()), memoryview(b""))
        described += [answer.work.assignments[0] for answer in read(each) if answer.HasField("work")]
    for (name, worker), work, features in zip(sessions.items(), described, (1, 2), strict=True):
        shard_stats = pb.ShardStats(shard=work.shard, term=work.term, rows=1, features=features)
        controller.on_message(worker, pb.TrainRequest(shard_stats=shard_stats), memoryview(b""))
        if name == "a":
            controller.on_message(worker, pb.TrainRequest(pull=pb.PullWork()), memoryview(b""))
    assert (controller.engine.phase, "differ in their number of features" in controller.engine.reason) == (
        "failed",
        True,
    )
    assert [answer.WhichOneof("kind") for answer in read(sessions["a"])] == ["ended"]
