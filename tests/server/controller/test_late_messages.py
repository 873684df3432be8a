"""Messages that a worker sent before it heard of a new job belong to the old job."""

from __future__ import annotations

import pytest

from paramserver.server.controller.controller import Controller
from paramserver.server.engine import events as ev
from paramserver.server.partition.worker_session import Session
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.methods import load_nothing
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import decode_server_message

JOB = Job.from_dict({"task": {"use": "t"}, "data": {"source": "d", "shards": 1}})


class TwoJobs:
    """A worker whose stream has just moved from one job to the next."""

    def __init__(self) -> None:
        self.session = Session(pb.Join(protocol=PROTOCOL, worker="w"))
        for number in (1, 2):
            self.controller = Controller(
                Snapshot(f"job {number}", JOB), {"w": self.session}, clock=lambda: 0.0, term=number, load=load_nothing
            )
            self.controller.welcome(self.session)
        self.session._outbox.clear()

    def deliver(self, **kind: object) -> None:
        self.controller.on_message(self.session, pb.TrainRequest(**kind), memoryview(b""))

    @property
    def works(self) -> int:
        sent = [message for answer in self.session._outbox for message in answer]
        return sum(decode_server_message(data)[0].HasField("work") for data in sent)


LATE = {
    "a pull": {"pull": pb.PullWork()},
    "a pull by name": {"pull": pb.PullWork(job_id="job 1")},
    "a failure": {"failure": pb.Failure(reason="no data")},
    "a push that pulls": {"push": pb.Push(shard=0, term=2, pull=True)},
}


@pytest.mark.parametrize("late", LATE.values(), ids=LATE)
def test_messages_of_the_previous_job_change_nothing(late: dict[str, object]) -> None:
    jobs = TwoJobs()
    jobs.deliver(**late)
    assert jobs.works == 0
    assert jobs.controller.engine.phase == "statistics"
    jobs.deliver(pull=pb.PullWork(job_id="job 2"))
    assert jobs.works == 1


def test_messages_for_the_first_job_of_a_stream_need_no_job_id() -> None:
    session = Session(pb.Join(protocol=PROTOCOL, worker="w"))
    controller = Controller(Snapshot("job", JOB), {"w": session}, clock=lambda: 0.0, term=0, load=load_nothing)
    controller.welcome(session)
    controller.on_message(session, pb.TrainRequest(pull=pb.PullWork()), memoryview(b""))
    assert controller.engine.shards[0].busy


def test_shared_memory_that_is_offered_too_late_is_not_opened() -> None:
    """The worker has heard that the job is over, and has freed its memory."""
    session = Session(pb.Join(protocol=PROTOCOL, worker="w"))
    controller = Controller(Snapshot("job", JOB), {"w": session}, clock=lambda: 0.0, term=0, load=load_nothing)
    controller.welcome(session)
    controller.on_message(session, pb.TrainRequest(pull=pb.PullWork()), memoryview(b""))
    controller.feed(ev.StopRequested("enough"))
    controller.on_message(session, pb.TrainRequest(slot=pb.Slot(number=0, memory=1)), memoryview(b""))
    assert not session.slots
