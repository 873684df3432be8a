"""A new job frees the memory of the previous one, and takes over its workers."""

from __future__ import annotations

import asyncio
import weakref

import pytest

from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.partition.worker_session import Session
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.features import PROTOCOL

JOB = Job.from_dict({"task": {"use": "t"}, "data": {"source": "d", "shards": 1}})


@pytest.mark.parametrize("fate", ["is replaced", "leaves"])
def test_a_former_stream_does_not_keep_its_job_in_memory(fate: str) -> None:
    """A timer or a stalled connection may hold a session long after the server has removed it."""

    async def scenario() -> None:
        jobs = JobManager()
        former = Session(pb.Join(protocol=PROTOCOL, worker="w"))
        jobs.join(former)
        await jobs.queue.submit("first", JOB)
        first_job = weakref.ref(jobs.controller)
        if fate == "leaves":
            jobs.leave(former, "it has left")
        else:
            jobs.join(Session(former.join))
        await jobs.queue.stop("enough")
        # The event loop still has callbacks of the request to stop.
        await asyncio.sleep(0)
        await jobs.queue.submit("second", JOB)
        assert first_job() is None
        await jobs.close()

    asyncio.run(scenario())


def test_waiting_workers_get_the_same_shards_in_whatever_order_they_have_joined() -> None:
    async def holders(names: str) -> list[str | None]:
        jobs = JobManager()
        for name in names:
            jobs.join(Session(pb.Join(protocol=PROTOCOL, worker=name)))
        await jobs.queue.submit("job", Job.from_dict({"task": {"use": "t"}, "data": {"source": "d", "shards": 8}}))
        assert jobs.controller is not None
        await jobs.controller.inbox.until_handled()
        await jobs.close()
        return [shard.holder for shard in jobs.controller.engine.leases.shards]

    first = asyncio.run(holders("abc"))
    assert set(first) == set("abc")
    assert asyncio.run(holders("cab")) == first


def test_a_script_with_a_time_limit_is_refused() -> None:
    sections = {"task": {"use": "train.py"}, "data": {"source": "train.py"}, "script": {}}
    kinds = JobManager().kinds
    kinds.check_job(Job.from_dict(sections))
    with pytest.raises(RequestError, match="remove the section `stop`"):
        kinds.check_job(Job.from_dict(sections | {"stop": {"max_seconds": 5}}))
