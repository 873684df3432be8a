"""When a Pull is answered and when a Push changes θ, in each mode."""

from __future__ import annotations

import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import pull_push_pb2 as api
from tests.support.processes.cluster import DEADLINE_S, Control
from tests.support.server.unary_job import UnaryJob, refused, tensor, w_of


def test_in_sync_pull_is_the_barrier_and_ranks_are_weighted_by_their_samples(control: Control) -> None:
    job = UnaryJob(control).create()
    job.step(0, [4, 8], samples=3, loss=1)
    waiting = job.waiting_pull(0)
    assert w_of(job.pull()) == [0, 0]
    job.step(1, [8, 0], loss=5)
    pulled = waiting.result()
    assert (w_of(pulled), pulled.step, pulled.version, pulled.ended) == ([-5, -6], 1, 1, False)
    assert control.status().loss == 2


def test_in_sync_neither_a_repeated_nor_an_early_push_closes_the_round(control: Control) -> None:
    job = UnaryJob(control).create()
    pulled = job.step(0, [2, 2])
    for step, reason in enumerate(["already counted", "may not begin", "too early"]):
        reply = job.push(0, pulled, [100, 100], step=step)
        assert not reply.counted
        assert reason in reply.reason
    assert job.pull().version == 0
    job.step(1, [4, 4])
    assert not job.push(0, pulled, [100, 100]).counted
    job.step(1, [1, 1])
    job.step(0, [1, 1])
    assert w_of(job.pull()) == [-4, -4]


@pytest.mark.long
def test_a_pull_can_be_cancelled_and_repeated(control: Control) -> None:
    job = UnaryJob(control).create()
    job.step(0, [2, 2])
    job.waiting_pull(0).cancel()
    job.step(1, [4, 4])
    for _ in range(2):
        pulled = job.pull(0)
        assert (w_of(pulled), pulled.step) == ([-3, -3], 1)
    assert job.push(0, pulled, [1, 1]).counted


def test_in_async_a_push_is_applied_once_before_it_is_answered(control: Control) -> None:
    job = UnaryJob(control, mode="async", settings={"reduce": "mean"}).create(rank=1)
    stale = job.pull(0)
    for count in range(1, 6):
        pulled = job.step(1, [1, 2], samples=4)
        assert w_of(job.pull()) == [-count / 2, -count]
        assert not job.push(1, pulled, [1, 2]).counted
    assert job.push(0, stale, [10, 10]).counted
    pulled = job.pull(0)
    # The third step is the mean of four examples with (1, 2) and one with (10, 10).
    assert w_of(pulled) == pytest.approx([-2 - 14 / 5, -4 - 18 / 5], rel=1e-14)
    assert (pulled.step, pulled.version) == (1, 6)


@pytest.mark.long
def test_in_async_a_rank_waits_for_the_result_after_its_last_step(control: Control) -> None:
    job = UnaryJob(control, mode="async", steps=1).create()
    pulled = job.step(0, [1, 0])
    assert not job.push(0, pulled, [1, 0], step=1).counted
    waiting = job.waiting_pull(0)
    job.step(1, [0, 1])
    assert (w_of(waiting.result()), waiting.result().ended) == ([-1, -1], True)


@pytest.mark.long
def test_a_step_whose_gradient_is_too_old_is_given_out_again(control: Control) -> None:
    job = UnaryJob(control, mode="async", settings={"max_delay": 2}).create()
    stale = job.pull(0)
    for _ in range(3):
        job.step(1, [0, 1])
    assert "max_delay is 2" in job.push(0, stale, [100, 0]).reason
    again = job.step(0, [1, 0])
    assert (again.step, again.version) == (0, 3)
    assert w_of(job.pull()) == [-1, -3]


def test_in_ssp_a_rank_waits_when_it_is_too_far_ahead(control: Control) -> None:
    job = UnaryJob(control, mode="ssp", settings={"staleness": 2}).create()
    for _ in range(3):
        pulled = job.step(0, [1, 0])
    waiting = job.waiting_pull(0)
    assert not job.push(0, pulled, [1, 0], step=3).counted
    job.step(1, [0, 1])
    assert (w_of(waiting.result()), waiting.result().step) == ([-3, -1], 3)


@pytest.mark.parametrize("pushes_late", [True, pytest.param(False, marks=pytest.mark.long)])
def test_with_a_backup_worker_a_slow_rank_misses_rounds_and_then_continues(control: Control, pushes_late: bool) -> None:
    job = UnaryJob(control, workers=3, settings={"backup_workers": 1}).create(rank=2)
    late = job.pull(0)
    for _ in range(2):
        job.step(1, [2, 0])
        job.step(2, [0, 4])
    if pushes_late:
        assert "closed without shard 0" in job.push(0, late, [100, 100]).reason
    pulled = job.step(0, [6, 6])
    assert (w_of(pulled), pulled.step) == ([-2, -4], 2)
    job.step(1, [2, 0])
    assert w_of(job.pull()) == [-6, -7]


def test_a_rank_without_data_does_not_dilute_the_round(control: Control) -> None:
    job = UnaryJob(control).create()
    job.step(0, samples=0)
    job.step(1, [3, 5], samples=2, loss=7)
    assert (w_of(job.pull()), control.status().loss) == ([-3, -5], 7)
    job.step(0, samples=0)
    job.step(1, samples=0)
    pulled = job.pull(0)
    assert (w_of(pulled), pulled.step) == ([-3, -5], 2)


def test_a_step_that_began_before_a_change_of_policy_is_repeated_without_an_error(control: Control) -> None:
    job = UnaryJob(control, mode="async").create()
    job.step(0, [1, 0])
    before = job.pull(0)
    job.step(1, [0, 1])
    control.stub.Set(pb.SetRequest(job_id=job.name, changes_json='{"max_delay": 9}'), timeout=DEADLINE_S)
    for _ in range(2):
        assert "compute it again" in job.push(0, before, [100, 100]).reason
    job.step(0, [2, 0])
    job.step(1, [0, 2])
    assert w_of(job.pull()) == [-3, -3]


@pytest.mark.long
def test_a_result_that_overflows_fails_the_job_for_a_waiting_rank(control: Control) -> None:
    job = UnaryJob(control, steps=1, learning_rate=100).create()
    job.step(0, [1e307, 0])
    waiting = job.waiting_pull(0)
    job.step(1, [1e307, 0])
    with refused("ABORTED"):
        waiting.result()
    with refused("ABORTED"):
        job.pull()


def test_plain_calls_get_the_warnings(control: Control) -> None:
    job = UnaryJob(control, "warned", mode="async").create(rank=1)
    assert not job.start_create().result().warning
    assert "init is ignored" in job.start_create(init={"w": tensor([7, 7])}).result().warning
    for step in range(10):
        job.step(0, [10**step, 0])
    assert job.pull(0).warnings == job.pull().warnings
    assert job.pull().warnings[0].startswith("the run diverged")


def test_in_async_a_stale_change_keeps_an_averaged_tensor_between_the_workers_values(control: Control) -> None:
    groups = [{"tensors": ["w"], "average": True}]
    settings = {"groups": groups, "reduce": "mean"}
    job = UnaryJob(control, workers=4, mode="async", init={"w": tensor([1, 0])}, settings=settings).create()
    for rank, pulled in enumerate([job.pull(rank) for rank in range(3)]):
        assert job.push(rank, pulled, [1, -rank], samples=4).counted
    assert w_of(job.pull(0)) == [0, 1]
    # The server does not know what this rank has pulled, as after a restart.
    assert job.push(3, api.PullResponse(), [1, -9]).counted
    assert w_of(job.pull(3)) == [0, 1]
