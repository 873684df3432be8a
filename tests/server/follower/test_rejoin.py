"""A worker joins a follower again before the follower has noticed the end of its old stream."""

from __future__ import annotations

import asyncio

from paramserver.server.follower.follower import Follower
from paramserver.server.follower.follower_engine import Fetch, SendParameters
from paramserver.server.partition.worker_session import Session
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.partitions import Place

JOB = Job.from_dict({"task": {"use": "t"}, "data": {"source": "d"}, "server": {"servers": 2}})


def test_a_fetch_of_the_old_stream_does_not_block_those_of_the_new_one() -> None:
    follower = Follower(Place(1, 2))
    asyncio.run(follower.begin(pb.Begin(job_id="j", job_json=JOB.to_json())))
    engine = follower.runner.engine
    engine.start_training()
    follower.join(Session(pb.Join(worker="a")))
    assert engine.fetch(Fetch("a", version=1, number=7)) == []
    follower.join(Session(pb.Join(worker="a")))
    assert engine.fetch(Fetch("a", version=0, number=1)) == [SendParameters("a")]
