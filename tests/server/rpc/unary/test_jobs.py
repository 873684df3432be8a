"""Creating, joining, ending and extending a job with the unary calls."""

from __future__ import annotations

import numpy as np
import pytest

import paramserver as ps
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import pull_push_pb2 as api
from paramserver.wire.errors import RequestError
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, until
from tests.support.server.unary_job import UnaryJob, refused, tensor, w_of


def job_names(control: Control) -> list[str]:
    return [job.name for job in control.stub.ListJobs(pb.ListJobsRequest(), timeout=DEADLINE_S).jobs]


def test_in_sync_the_first_theta_is_that_of_rank_0_even_if_it_comes_last(control: Control) -> None:
    job = UnaryJob(control).create(rank=1, init={"w": tensor([1, 1])})
    waiting = job.waiting_pull(1)
    with refused("NOT_FOUND"):
        job.pull()
    assert not job.push(1, api.PullResponse(), [1, 1]).counted
    job.create(init={"w": tensor([2, 2])})
    assert w_of(waiting.result()) == [2, 2]
    job.create(init={"w": tensor([3, 3])})
    assert w_of(job.pull(0)) == [2, 2]


@pytest.mark.long
def test_ranks_that_create_at_once_share_one_job_and_other_settings_are_refused(control: Control) -> None:
    job = UnaryJob(control, workers=8)
    for call in [job.start_create(rank=rank) for rank in range(8)]:
        call.result()
    with refused("INVALID_ARGUMENT", "learning_rate is 0.5, not 1.0"):
        job.create(learning_rate=0.5)
    assert job_names(control) == [job.name]
    for rank in range(8):
        job.step(rank, [rank, 1])
    assert w_of(job.pull()) == [-3.5, -1]


def test_the_tensors_have_the_order_of_their_names(control: Control) -> None:
    job = UnaryJob(control, workers=1).create(init={name: tensor([1, 1]) for name in "gcahebfd"})
    assert "".join(ps.read(control.address, job.name)) == "abcdefgh"


def test_a_finished_name_is_an_error_and_keeps_its_result(control: Control) -> None:
    job = UnaryJob(control, workers=1, steps=1).create()
    pulled = job.step(0, [1, 2])
    assert not job.push(0, pulled, [1, 2]).counted
    with refused("INVALID_ARGUMENT", "choose another name"):
        job.create()
    with refused("INVALID_ARGUMENT", "had other settings"):
        job.create(learning_rate=0.5, finished_ok=True)
    job.create(finished_ok=True)
    for result in (job.pull(0), job.pull()):
        assert (w_of(result), result.version, result.ended) == ([-1, -2], 1, True)


def test_more_steps_are_a_mistake_while_a_rank_is_training(control: Control) -> None:
    job = UnaryJob(control, steps=2).create()
    job.step(0, [1, 1])
    waiting = job.waiting_pull(0)
    with refused("INVALID_ARGUMENT", "steps is 3, not 2"):
        job.create(rank=1, steps=3)
    job.step(1, [1, 1])
    assert waiting.result().step == 1


def test_more_steps_extend_a_job_with_the_state_of_its_optimizer(control: Control) -> None:
    job = UnaryJob(control, workers=1, steps=1, settings={"momentum": 0.5}).create()
    job.step(0, [4, 8])
    assert job.pull(0).ended
    job.create(steps=3)
    assert [job.step(0, [0, 0]).step for _ in range(2)] == [1, 2]
    result = job.pull(0)
    assert (w_of(result), result.ended) == ([-4 - 2 - 1, -8 - 4 - 2], True)


@pytest.mark.long
def test_a_stop_answers_a_waiting_pull_with_the_last_complete_round(control: Control) -> None:
    job = UnaryJob(control).create()
    for rank in (0, 1, 0):
        job.step(rank, [1, 2])
    waiting = job.waiting_pull(0)
    control.stub.Stop(pb.StopRequest(job_id=job.name, reason="good enough"), timeout=DEADLINE_S)
    result = waiting.result()
    assert (w_of(result), result.ended) == ([-1, -2], True)
    assert "good enough" in result.reason


@pytest.mark.exhaustive
@pytest.mark.parametrize("arguments", [(), ("--state", "state")], ids=["in memory", "on disk"])
def test_create_waits_until_the_ranks_of_the_running_job_have_their_result(
    cluster: Cluster, arguments: tuple[str, ...]
) -> None:
    control = cluster.server("127.0.0.1:0", *arguments)
    first = UnaryJob(control, "first", steps=1).create()
    second = UnaryJob(control, "second", init={"w": tensor([7, 7, 7])})
    creating = second.start_create()
    until(lambda: job_names(control) == ["first", "second"], "the second job")
    first.step(0, [1, 2])
    first.step(1, [1, 2])
    assert w_of(first.pull(0)) == [-1, -2]
    waiting = second.waiting_pull(1)
    assert not creating.done()
    assert w_of(first.pull(1)) == [-1, -2]
    creating.result()
    assert w_of(waiting.result()) == [7, 7, 7]
    if arguments:
        assert w_of(first.pull(0)) == [-1, -2]
    else:
        with refused("OUT_OF_RANGE", "no longer has its parameters"):
            first.pull(0)


@pytest.mark.long
def test_a_job_that_is_stopped_in_the_queue_is_an_error_for_its_rank(control: Control) -> None:
    UnaryJob(control, "first").create()
    second = UnaryJob(control, "second")
    creating = second.start_create()
    until(lambda: "second" in job_names(control), "the second job")
    control.stub.Stop(pb.StopRequest(job_id="second"), timeout=DEADLINE_S)
    creating.result()
    with refused("ABORTED"):
        second.pull(0)


def test_a_rank_of_ps_connect_is_refused_and_its_worker_is_not_disturbed(control: Control) -> None:
    job = UnaryJob(control, steps=1).create()
    with ps.connect(control.address, job.name, rank=0) as server:
        for _ in server.steps():
            with refused("ALREADY_EXISTS", "rank 0 is already taken"):
                job.pull(0)
            with refused("ALREADY_EXISTS", "rank 0 is already taken"):
                job.push(0, api.PullResponse(), [100, 100])
            job.step(1, [0, 4])
            server.push({"w": np.array([2.0, 0.0])})
        assert server.pull()["w"].tolist() == [-1, -2]


@pytest.mark.long
def test_ps_connect_cannot_take_a_rank_whose_pull_is_waiting(control: Control) -> None:
    job = UnaryJob(control).create()
    job.step(0, [2, 0])
    waiting = job.waiting_pull(0)
    with pytest.raises(RequestError, match="already taken by a worker that calls Pull and Push"):
        ps.connect(control.address, job.name, rank=0)
    job.step(1, [0, 4])
    assert w_of(waiting.result()) == [-1, -2]
