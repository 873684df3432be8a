"""A worker that waits calls the server only for a line of its log, and still learns at once how its job has ended."""

from __future__ import annotations

import math
from contextlib import ExitStack, closing, suppress
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.pull_push import worker_log
from paramserver.pull_push.calls import Calls
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady
from paramserver.wire.job.program import program_job
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.processes.servers import Servers, start
from tests.support.storage.file_size_limit import resource_limit
from tests.support.workloads.counting import ONE, connect, count, in_thread


@pytest.fixture
def polls(monkeypatch: pytest.MonkeyPatch) -> list[pb.PollProgramResponse | None]:
    """The answers to all polls of this process."""
    answers = []
    poll = Calls.poll

    def note(*arguments: Any) -> pb.PollProgramResponse | None:
        answers.append(poll(*arguments))
        return answers[-1]

    monkeypatch.setattr(Calls, "poll", note)
    return answers


@pytest.fixture
def _no_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the stream as the only way to learn of the end."""
    monkeypatch.setattr(worker_log, "OUTAGE_LOG_DELAY_S", math.inf)


def wait_until_joined(caplog: pytest.LogCaptureFixture, times: int) -> None:
    until(lambda: caplog.text.count("use port") >= times, "the worker's stream")


@pytest.mark.ci
def test_a_worker_says_for_whom_it_waits_and_makes_no_other_call(
    address: str, caplog: pytest.LogCaptureFixture, polls: list[Any]
) -> None:
    first = in_thread(count, address, "waits", workers=2)
    until(lambda: "rank 0: waiting for rank 1 (not connected)" in caplog.text, "the first line")
    with connect(address, "waits", workers=2, rank=1) as server:
        for step in server.steps():
            until(lambda: "rank 0: waiting for rank 1 (computing)" in caplog.text, "the second line")
            assert step or len(polls) == caplog.text.count("waiting for")
            server.push(ONE)
    assert first.result()[1] == 5


def test_the_answer_has_only_the_clocks_that_the_caller_needs(address: str, polls: list[Any]) -> None:
    workers = [in_thread(count, address, "clocks", workers=3, rank=rank) for rank in range(3)]
    assert [each.result()[1] for each in workers] == [5] * 3
    ends = [dict(each.clocks) for each in polls if each.state == pb.JOB_STATE_DONE]
    # Each worker asks before and after it reads the result.
    assert sorted(ends, key=min) == [{0: 5}, {0: 5}, {1: 5}, {1: 5}, {2: 5}, {2: 5}]


def test_shards_that_do_not_exist_have_no_clocks(address: str) -> None:
    with closing(Calls(address, 40)) as calls:
        job_id, _ = calls.open("few", program_job({"w": (2,)}, {}, 2, True, {}), finished_ok=False)
        assert dict(calls.poll_with_retries(job_id, [1, 2, 2**31]).clocks) == {1: 0}


@pytest.mark.usefixtures("_no_log")
def test_a_worker_in_the_queue_makes_no_call_until_its_job_is_stopped(
    address: str, caplog: pytest.LogCaptureFixture, polls: list[Any]
) -> None:
    caplog.set_level("INFO", "paramserver.worker.exchange.stream")
    with connect(address, "ahead"), ps.Client(address) as client:
        queued = in_thread(count, address, "behind")
        wait_until_joined(caplog, 2)
        assert not polls
        client.stop("behind")
        with pytest.raises(ps.JobFailed, match="stopped"):
            queued.result(DEADLINE_S)


@pytest.mark.ci
@pytest.mark.usefixtures("_no_log")
def test_a_waiting_worker_learns_that_a_restarted_server_has_lost_its_job(cluster: Cluster) -> None:
    servers = Servers(cluster, 1)
    with connect(servers.addresses, "lost", workers=2) as server:
        steps = server.steps()
        next(steps)
        server.push(ONE)
        waiting = in_thread(next, steps)
        servers.kill(0)
        with pytest.raises(ps.JobFailed, match="the server has no job"):
            waiting.result(DEADLINE_S)
        with pytest.raises(ps.JobFailed, match="the server has no job"):
            server.close()


@pytest.mark.ci
def test_a_rank_with_infrequent_heartbeats_is_not_considered_silent(address: str) -> None:
    """In this job, a worker may be silent for four seconds."""
    with connect(address, "rare", workers=400), pytest.raises(ps.RequestError, match="rank 0 is already taken"):
        connect(address, "rare", workers=400)


@pytest.mark.long
def test_a_worker_that_cannot_join_learns_that_its_job_has_ended(cluster: Cluster) -> None:
    coordinator = Servers(cluster, 2).coordinator.address
    worker = in_thread(count, f"{coordinator},127.0.0.1:{cluster.port()}", "cut-off")
    with ps.Client(coordinator) as client:
        until(client.jobs, "the job")
        client.stop()
    with pytest.raises(NotReady, match="the job has ended before it had parameters"):
        worker.result(30)


@pytest.mark.long
@pytest.mark.usefixtures("_no_log")
def test_a_worker_that_waits_for_a_full_disk_learns_that_its_job_has_failed(cluster: Cluster) -> None:
    control = start(cluster)
    settings = {"workers": 2, "steps": 1, "mode": "async", "durability": "log", "learning_rate": 1e300}
    pushes = []
    with suppress(ps.JobFailed), ExitStack() as stack:
        ranks = [stack.enter_context(connect(control.address, "full", rank=rank, **settings)) for rank in range(2)]
        for server in ranks:
            next(server.steps())
        resource_limit(control.process.pid, 1)
        huge = {"w": np.full(2, 1e300)}
        pushes.append(in_thread(ranks[0].push, huge))
        until(
            lambda: any("waits for the disk" in wait.reason for wait in control.status().waiting_for), "the full disk"
        )
        # θ has overflowed, which fails the job after its last step.
        pushes.append(in_thread(ranks[1].push, huge))
        for push in pushes:
            assert isinstance(push.exception(DEADLINE_S), ps.JobFailed)
    assert len(pushes) == 2


@pytest.mark.ci
def test_the_calls_of_a_worker_follow_a_server_that_has_moved(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    first = start(cluster)
    address_file = cluster.folder / "moving"
    address_file.write_text(first.address)
    with connect(f"@{address_file}", "moves", mode="async", steps=None, updates=100) as server:
        steps = server.steps()
        next(steps)
        server.push(ONE)
        next(steps)
        first.process.terminate()
        first.process.wait(DEADLINE_S)
        address_file.write_text(start(cluster).address)
        server.pull()
        server.push(ONE)
    assert "the server does not answer" not in caplog.text
