"""Which workers get work from a job, and which messages the job refuses."""

from __future__ import annotations

import asyncio
from typing import Any

import numpy as np
import pytest

from benchmarks.many_workers import Crowd
from paramserver.server.controller.controller import Controller
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.partition.worker_session import Session
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.methods import load_nothing
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.features import FEATURES, PROTOCOL
from paramserver.wire.transport.framing import decode_server_message, whole


def make_job(**tables: dict[str, Any]) -> Job:
    data = {"source": "the worker's own", "shards": 1}
    return Job.from_dict({"task": {"use": "any"}, "data": data, "train": {"steps": 2, "dtype": "float64"}} | tables)


def answers(session: Session) -> list[pb.TrainResponse]:
    """Return the messages sent to a worker since the last call."""
    told = []
    while session._outbox:
        told += [decode_server_message(whole(message))[0] for message in session._outbox.popleft()]
    return told


class Workers:
    """A run whose workers send messages that the test chooses."""

    def __init__(self, job: Job, **joins: pb.Join) -> None:
        for name, join in joins.items():
            join.protocol, join.worker = 1, name
        self.sessions = {name: Session(join) for name, join in joins.items()}
        self.controller = Controller(Snapshot("job", job), self.sessions, clock=lambda: 0.0, term=0, load=load_nothing)
        for session in self.sessions.values():
            self.controller.welcome(session)

    def say(self, name: str, payload: bytes = b"", **kind: Any) -> list[pb.TrainResponse]:
        self.controller.on_message(self.sessions[name], pb.TrainRequest(**kind), memoryview(payload))
        return answers(self.sessions[name])

    def begin(self, name: str, **initial: Any) -> pb.Assignment:
        """Take a job with one shard and one parameter to its first gradient."""
        self.say(name, pull=pb.PullWork())
        term = self.controller.engine.shards[0].term
        self.say(name, shard_stats=pb.ShardStats(term=term, rows=9, features=1))
        self.say(name, pull=pb.PullWork())
        tensors = [pb.Tensor(name="b", shape=[1])]
        self.say(name, np.zeros(1).tobytes(), initial=pb.Initial(term=term, tensors=tensors, **initial))
        *_, message = self.say(name, pull=pb.PullWork())
        assignment: pb.Assignment = message.work.assignments[0]
        return assignment


def refused(message: pb.TrainResponse) -> str:
    assert message.ended.status == pb.JOB_STATE_REFUSED, message
    return message.ended.reason


def test_a_worker_that_lacks_a_feature_gets_no_work_and_others_continue() -> None:
    job = make_job(train={"steps": 1, "local_steps": 4, "dtype": "float64"})
    workers = Workers(job, old=pb.Join(), new=pb.Join(features=FEATURES))
    [told] = answers(workers.sessions["old"])
    assert refused(told) == "the job needs train.local_steps, which this worker does not support"
    assert workers.controller.engine.workers["old"].failure == refused(told)
    assert workers.say("old", pull=pb.PullWork()) == []
    assignment = workers.begin("new")
    push = pb.Push(term=assignment.term, samples=1, loss=1.0, pull=True)
    workers.say("new", np.ones(1).tobytes(), push=push)
    sums = pb.ScoreSums(loss=9.0, denominator=9.0)
    *_, ended = workers.say("new", scores=pb.Scores(term=assignment.term, step=1, version=1, training=sums))
    assert ended.ended.status == pb.JOB_STATE_DONE
    assert answers(workers.sessions["old"]) == []


def test_a_worker_without_table_support_leaves_a_job_with_tables() -> None:
    workers = Workers(make_job(), new=pb.Join(features=FEATURES), old=pb.Join())
    assert [message.WhichOneof("kind") for message in answers(workers.sessions["old"])] == ["job"]
    workers.begin("new", tables=[pb.Table(name="t", dim=2)])
    _dataset_stats, told = answers(workers.sessions["old"])
    assert "needs tables" in refused(told)


def test_a_worker_that_names_unknown_shards_is_told_the_valid_ones() -> None:
    workers = Workers(make_job(), w=pb.Join(accepts=[1]))
    [told] = answers(workers.sessions["w"])
    assert refused(told) == "the worker takes only shard 1, but the last shard of the job is 0"


@pytest.mark.parametrize(
    ("payload", "kind"),
    [
        (np.ones(1).tobytes(), {"push": pb.Push(samples=1, loss=1.0, rows=3)}),
        (bytes(16), {"push_rows": pb.PushRows(count=1)}),
        (b"", {"pull_rows": pb.PullRows()}),
    ],
    ids=["rows of a push", "push rows", "pull rows"],
)
def test_rows_are_refused_in_a_job_without_tables(payload: bytes, kind: dict[str, Any]) -> None:
    workers = Workers(make_job(), w=pb.Join())
    assignment = workers.begin("w")
    [message] = kind.values()
    message.term = assignment.term
    [told] = workers.say("w", payload, **kind)
    assert told.refusal.code == pb.Refusal.CODE_INVALID
    assert "the job has no tables" in told.refusal.reason
    assert workers.controller.engine.version == 0


def test_moments_are_refused_in_a_job_without_standardization() -> None:
    workers = Workers(make_job(), w=pb.Join())
    workers.say("w", pull=pb.PullWork())
    shard_stats = pb.ShardStats(term=workers.controller.engine.shards[0].term, rows=9, features=1)
    [told] = workers.say("w", np.ones(2).tobytes(), shard_stats=shard_stats)
    assert "means and deviations" in told.refusal.reason


def test_a_reconnecting_worker_is_told_how_its_job_ended() -> None:
    async def ends() -> list[pb.JobEnded]:
        jobs = JobManager()
        told = []
        for number, job_id in enumerate(["", "mine", "another"]):
            if number == 1:
                await jobs.queue.submit("mine", make_job())
                await jobs.queue.stop("enough")
            session = Session(pb.Join(protocol=PROTOCOL, worker=f"w{number}", job_id=job_id))
            jobs.join(session)
            told += [message.ended for message in answers(session)]
        await jobs.close()
        return told

    mine, another = asyncio.run(ends())
    assert (mine.job_id, mine.status, mine.reason) == ("mine", pb.JOB_STATE_STOPPED, "enough")
    assert (another.job_id, another.status) == ("another", pb.JOB_STATE_FAILED)
    assert another.reason == "it is unknown how job another ended: the server has another job now"


def test_the_notes_name_each_site_that_came_too_late_even_before_the_statistics_were_complete() -> None:
    async def notes() -> list[str]:
        crowd = Crowd(2, has_sites=True)
        await crowd.submit()
        for _ in range(4):
            crowd.join()
        crowd.begin_training()
        crowd.join()
        assert crowd.jobs.controller is not None
        assert crowd.jobs.controller.statistics.stats is not None
        return [note.partition(":")[0] for note in crowd.jobs.controller.statistics.stats.notes]

    assert asyncio.run(notes()) == [f"a worker of site w{number} was refused" for number in (2, 3, 4)]
