"""When a controller waits for remote partitions, and when it stops waiting."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from paramserver.server.controller.controller import Controller
from paramserver.server.controller.inbox import Resumption
from paramserver.server.engine import events as ev
from paramserver.server.jobs.followers import begin_on_remotes
from paramserver.server.partition.worker_session import Session
from paramserver.snapshots.engine_state import ValidationState
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import Unreachable
from paramserver.wire.job.methods import load_nothing
from paramserver.wire.job.schema import Job

JOB = Job.from_dict({"task": {"use": "t"}, "data": {"source": "d"}, "server": {"servers": 2}})


class Remote:
    """Answers `Begin` with the version of its best θ."""

    def __init__(self, partition: int = 1, best: int = 0) -> None:
        self.partition, self.name = partition, f"server {partition}"
        self._begun = pb.FollowResponse(begun=pb.Begun(best=best))

    async def ask(self, *_: object) -> pb.FollowResponse:
        return self._begun


def controller(*remotes: Any) -> Controller:
    return Controller(Snapshot("j", JOB), {}, lambda: 0.0, 0, load_nothing, remotes)


def waiting(run: Controller) -> asyncio.Future[pb.FollowResponse]:
    """Let a controller wait for an answer, and return the future for it."""
    answer: asyncio.Future[pb.FollowResponse] = asyncio.get_running_loop().create_future()
    run.inbox.put(Resumption(lambda: run.inbox.pause([answer], Resumption(lambda: None))))
    return answer


def test_the_initial_theta_of_a_dead_worker_does_not_block_a_new_worker_of_the_same_name() -> None:
    run = controller(Remote())
    run.feed(ev.Joined("w0"))
    # θ has arrived at this server, but not at the other one.
    run.partition.initial_term = run.engine.shards[0].term
    run.feed(ev.Initialised("w0", 0, run.partition.initial_term))
    run.feed(ev.Pulled("w0"))
    assert not run.engine.workers["w0"].assignment_count
    run.feed(ev.Left("w0", "it was killed"))
    run.feed(ev.Joined("w0"))
    run.feed(ev.Pulled("w0"))
    assert run.engine.workers["w0"].assignment_count


def test_a_pull_of_an_old_stream_is_not_answered_on_the_new_one() -> None:
    async def scenario() -> None:
        run, grants = controller(Remote()), []
        run.feed(ev.Joined("a"))
        answer = waiting(run)
        run.feed(ev.Pulled("a"))
        run.sessions["a"] = Session(pb.Join(worker="a"), intercept_grant=grants.append)
        run.feed(ev.Joined("a"))
        answer.set_result(pb.FollowResponse())
        await run.inbox.until_handled()
        assert not grants
        run.feed(ev.Pulled("a"))
        assert len(grants) == 1

    asyncio.run(scenario())


def test_a_held_pull_ends_when_its_worker_joins_again() -> None:
    run = controller(Remote())
    run.feed(ev.Joined("a"))
    run.feed(ev.Initialised("a", 0, run.engine.shards[0].term))
    run.feed(ev.Pulled("a"))
    run.feed(ev.Joined("a"))
    assert not run.engine.workers["a"].assignment_count


def test_events_wait_for_a_missing_answer_and_keep_their_order() -> None:
    async def scenario() -> None:
        run = controller(Remote())
        answer = waiting(run)
        run.feed(ev.Joined("a"))
        between = run.inbox.between_events(lambda: [*run.engine.workers])
        run.feed(ev.Joined("b"))
        assert not run.engine.workers
        answer.set_result(pb.FollowResponse())
        assert await between == ["a"]
        assert [*run.engine.workers] == ["a", "b"]

    asyncio.run(scenario())


def test_a_lost_answer_abandons_the_controller_and_does_not_fail_the_job() -> None:
    async def scenario() -> None:
        run = controller(Remote())
        waiting(run).set_exception(Unreachable("server 1 is gone"))
        with pytest.raises(Unreachable, match="server 1 is gone"):
            await run.inbox.until_handled()
        assert not run.engine.ended

    asyncio.run(scenario())


def test_a_job_that_is_being_replaced_sends_no_more_commands() -> None:
    async def scenario() -> None:
        run, sent = controller(Remote()), []
        answer = waiting(run)
        # The command is queued before the job is replaced, and would be sent afterwards.
        asked = run.inbox.between_events(lambda: sent.append("command"))
        answer.set_result(pb.FollowResponse())
        run.inbox.close(Unreachable("the server is starting a job"))
        await asyncio.sleep(0)
        for late in (asked, run.inbox.until_handled()):
            with pytest.raises(Unreachable, match="starting a job"):
                await late
        assert not sent

    asyncio.run(scenario())


@pytest.mark.parametrize(("kept", "best"), [((5, 5), 5), ((5, 7), 0), ((0, 5), 0)])
def test_the_best_theta_is_discarded_if_the_servers_hold_different_versions_of_it(
    kept: tuple[int, int], best: int
) -> None:
    run = controller(*(Remote(partition, version) for partition, version in enumerate(kept, start=1)))
    run.engine.validation.state = ValidationState(step=6, version=6, best_version=5, best_loss=0.1)
    asyncio.run(begin_on_remotes(run, pb.Begin()))
    assert run.engine.validation.state.best_version == best


def test_a_worker_whose_heartbeat_has_waited_for_a_copy_keeps_its_lease() -> None:
    async def scenario() -> None:
        run = controller()
        run.feed(ev.Joined("a"))
        run.feed(ev.Pulled("a"))
        term = run.engine.shards[0].term
        copying = asyncio.get_running_loop().create_future()
        run.inbox.put(then=lambda: run.inbox.pause_during(copying).cancel())
        run.feed(ev.Tick())
        run.feed(ev.Heartbeat("a"))
        run.clock = lambda: 60.0
        copying.set_result(None)
        await run.inbox.until_handled()
        assert (run.engine.workers["a"].alive, run.engine.shards[0].term) == (True, term)
        run.clock = lambda: 120.0
        run.feed(ev.Tick())
        assert not run.engine.workers["a"].alive

    asyncio.run(scenario())
