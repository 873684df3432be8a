"""What the coordinator of several servers waits for, and what it no longer waits for."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from paramserver.server.cluster.coordinator_run import CoordinatorRun
from paramserver.server.engine import events as ev
from paramserver.server.engine.validation import ValidationState
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady
from paramserver.wire.job import Job

JOB = Job.from_dict({"task": {"use": "t"}, "data": {"source": "d"}, "server": {"partitions": 2}})


def test_the_first_theta_of_a_worker_that_died_does_not_hold_up_the_next_one_of_its_name() -> None:
    links: list[Any] = [object()]

    async def run() -> list[str]:
        job = CoordinatorRun("j", JOB, {}, lambda: 0.0, 0, links, lambda: None)
        handled: list[str] = []

        async def handle(event: ev.Event) -> None:
            handled.append(type(event).__name__)

        job._handle = handle  # type: ignore[method-assign]
        working = asyncio.create_task(job.work())
        # It is in here, and not on the other server.
        job.feed(ev.Initialised("w0", 0, 1))
        job.feed(ev.Left("w0", "it was killed"))
        await job._carry_out_everywhere(ev.Revoke("w0", 0, 1, "it was killed"))
        job.feed(ev.Joined("w0", None, frozenset()))
        job.feed(ev.Pulled("w0"))
        await job.until_handled()
        working.cancel()
        return handled

    assert asyncio.run(run()) == ["Left", "Joined", "Pulled"]


def test_a_job_that_makes_room_for_the_next_orders_nothing_more() -> None:
    async def run() -> None:
        links: list[Any] = [object()]
        job = CoordinatorRun("j", JOB, {}, lambda: 0.0, 0, links, lambda: None)
        order = asyncio.Event()

        async def ordered() -> None:
            order.set()

        room = asyncio.create_task(job.make_room())
        await asyncio.sleep(0)
        # It comes before the room is made, and would be ordered after it.
        asked = asyncio.create_task(job.between_events(ordered))
        await asyncio.sleep(0)
        working = asyncio.create_task(job.work())
        await room
        with pytest.raises(NotReady, match="job j has made room"):
            await asked
        with pytest.raises(NotReady, match="job j has made room"):
            await job.until_handled()
        working.cancel()
        assert not order.is_set()

    asyncio.run(run())


@pytest.mark.parametrize(("kept", "best"), [((5, 5), 5), ((5, 7), 0), ((0, 5), 0)])
def test_the_best_theta_is_given_up_if_the_servers_keep_parts_of_different_ones(
    kept: tuple[int, int], best: int
) -> None:
    class Client:
        def __init__(self, partition: int, version: int) -> None:
            self.partition, self.name = partition, f"server {partition}"
            self._begun = pb.FollowResponse(begun=pb.Begun(best=version))

        async def ask(self, *_: object) -> pb.FollowResponse:
            return self._begun

    async def run() -> int:
        clients: list[Any] = [Client(partition, version) for partition, version in enumerate(kept, start=1)]
        job = CoordinatorRun("j", JOB, {}, lambda: 0.0, 0, clients, lambda: None)
        job.engine.validation.state = ValidationState(step=6, version=6, best_version=5, best_loss=0.1)
        await job.begin_on_followers(8)
        return job.engine.validation.state.best_version

    assert asyncio.run(run()) == best
