"""The work of the event loop for one worker hardly grows with the number of workers.

The tests count interpreter instructions, not seconds. A loop over all workers within one call of a C function, such as
`min`, takes microseconds and is not counted.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from types import FrameType, SimpleNamespace
from typing import Any

import pytest

from benchmarks.many_workers import Crowd
from paramserver.server.controller.controller import Controller
from paramserver.server.engine.events import Failed, GradientHeader
from paramserver.server.engine.health.waiting import MAX_WAITS
from paramserver.server.partition.intake import Received
from paramserver.server.partition.round_sum import GradientValues
from paramserver.server.rpc.status import SharedStatus, describe
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.methods import load_nothing
from paramserver.wire.job.schema import Job

FEW, MANY = 32, 128


def instructions(action: Callable[[], object]) -> int:
    """Return how many instructions of Python an action takes."""
    count = 0

    def trace(frame: FrameType, event: str, _argument: Any) -> Any:
        nonlocal count
        # Since Python 3.13, opcodes are traced only in a frame that already has its trace function.
        frame.f_trace = trace
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        count += event == "opcode"
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(before)
    return count


async def costs(workers: int, has_sites: bool, mode: str) -> tuple[float, float, float]:
    """Return the instructions for a join, for a step of one worker, and for a status."""
    crowd = Crowd(workers, has_sites, mode)
    await crowd.submit()
    join = instructions(lambda: [crowd.join() for _ in range(workers)]) / workers
    crowd.begin_training()
    crowd.round()
    push = instructions(crowd.round) / workers
    status = describe(crowd.jobs, with_data=False)
    assert len(status.workers) == workers
    assert len(status.waiting_for) <= MAX_WAITS
    return join, push, instructions(lambda: describe(crowd.jobs, with_data=False))


@pytest.mark.long
@pytest.mark.parametrize(("has_sites", "mode"), [(False, "sync"), (True, "sync"), (True, "async")])
def test_four_times_as_many_workers_join_and_push_at_about_the_same_cost(has_sites: bool, mode: str) -> None:
    few, many = (asyncio.run(costs(workers, has_sites, mode)) for workers in (FEW, MANY))
    join, push, status = (after / before for before, after in zip(few, many, strict=True))
    assert join < 4, "a join looks at each worker a few times"
    assert push < 1.5
    assert status < 5, "a status describes each worker once"


def test_the_last_site_to_join_and_a_site_that_fails_cost_in_proportion_to_the_number_of_sites() -> None:
    async def cost(sites: int) -> tuple[int, int]:
        crowd = Crowd(sites, has_sites=True)
        await crowd.submit()
        for _ in range(sites - 1):
            crowd.join()
        run = crowd.jobs.controller
        assert run is not None
        return instructions(crowd.join), instructions(lambda: run.engine.handle(Failed("w0", "no memory"), 0.0))

    for few, many in zip(asyncio.run(cost(FEW)), asyncio.run(cost(MANY)), strict=True):
        assert many < 5 * few


def test_all_clients_that_watch_share_one_status() -> None:
    async def run() -> None:
        crowd = Crowd(2)
        await crowd.submit()
        shared, run = SharedStatus(crowd.jobs, every_s=1000.0), crowd.jobs.controller
        assert run is not None
        first = shared.get(run)
        assert shared.get(run) is first
        crowd.join()
        crowd.join()
        crowd.begin_training()
        assert shared.get(run).state == pb.JOB_STATE_TRAIN, "a new phase is told at once"

    asyncio.run(run())


def test_a_round_on_several_servers_does_not_scan_all_pulls_for_each_report() -> None:
    def cost(workers: int) -> float:
        job = Job.from_dict(
            {"task": {"use": "x"}, "data": {"source": "x", "shards": workers}, "server": {"servers": 2}}
        )
        follower: Any = SimpleNamespace(partition=1, name="follower")
        run = Controller(Snapshot("j", job), {}, lambda: 0.0, 0, load_nothing, [follower])
        run.engine.check_gradient = lambda _: None  # type: ignore[method-assign]
        run.engine.handle = lambda *_: []  # type: ignore[method-assign]
        names = [(shard, 0, 0, 0) for shard in range(workers)]
        for shard, term, step, version in names:
            c = GradientHeader(f"w{shard}", shard, term, step, version, 1, 1.0)
            run.pending.add_gradients(c.worker, [Received(c, GradientValues([]))], pulls=True)
        assert len(run.pending._held_pulls) == workers

        def report() -> None:
            for shard, term, step, version in names:
                held = pb.Held(shard=shard, term=term, step=step, version=version)
                run.pending.on_report(follower, pb.FollowResponse(held=held), None)

        count = instructions(report)
        assert not run.pending._held_pulls
        return count / workers

    assert cost(MANY) < 1.5 * cost(FEW)
