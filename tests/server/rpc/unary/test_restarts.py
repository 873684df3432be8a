"""The unary calls while the server is killed, is stopped, or has a full disk."""

from __future__ import annotations

import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import pull_push_pb2 as api
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control
from tests.support.processes.servers import kill, start
from tests.support.server.unary_job import UnaryJob, numpy_loop, refused, regression_gradient, tensor, w_of
from tests.support.storage.file_size_limit import resource_limit

#: The server then takes snapshots only at the beginning, at the end and on request.
NO_TIMED_SNAPSHOTS = {"snapshot_every_s": 3600}


def crash(cluster: Cluster, job: UnaryJob) -> None:
    kill(job.control.process)
    job.control = start(cluster, job.control.address)


def push_twice(job: UnaryJob, rank: int, pulled: api.PullResponse) -> list[bool]:
    gradient, samples = regression_gradient(w_of(pulled), rank, pulled.step)
    return [job.push(rank, pulled, gradient, samples=samples).counted for _ in range(2)]


def train(job: UnaryJob, steps: range) -> None:
    for step in steps:
        for rank in (1, 0):
            pulled = job.pull(rank)
            assert pulled.step == step
            assert push_twice(job, rank, pulled) == [True, False]


@pytest.mark.ci
def test_pushes_that_are_repeated_across_crashes_give_the_bits_of_numpy(cluster: Cluster, control: Control) -> None:
    job = UnaryJob(control, steps=10, learning_rate=0.1, settings=NO_TIMED_SNAPSHOTS).create()
    old = job.pull(0)
    train(job, range(3))
    in_open_round = job.pull(0)
    assert push_twice(job, 0, in_open_round) == [True, False]
    control.stub.Snapshot(pb.SnapshotRequest(), timeout=DEADLINE_S)

    crash(cluster, job)
    assert push_twice(job, 0, old) == [False, False]
    assert push_twice(job, 0, in_open_round) == [True, False]
    assert push_twice(job, 1, job.pull(1)) == [True, False]
    train(job, range(4, 7))
    after_snapshot = job.pull(0)

    crash(cluster, job)
    assert push_twice(job, 0, after_snapshot) == [False, False]
    train(job, range(3, 10))
    result = job.pull(0)
    assert (w_of(result), result.ended) == (numpy_loop(10, 0.1), True)

    crash(cluster, job)
    assert job.pull(1) == result


@pytest.mark.long
def test_the_first_theta_is_on_disk_when_create_returns(cluster: Cluster, control: Control) -> None:
    job = UnaryJob(control, init={"w": tensor([3, 4])}).create()
    crash(cluster, job)
    assert w_of(job.pull(1)) == [3, 4]


@pytest.mark.long
def test_in_async_a_gradient_of_a_lost_theta_is_dropped_without_an_error(cluster: Cluster, control: Control) -> None:
    job = UnaryJob(control, mode="async", settings=NO_TIMED_SNAPSHOTS).create()
    job.step(0, [1, 0])
    lost = job.pull(1)
    crash(cluster, job)
    assert not job.push(1, lost, [100, 100]).counted
    assert job.step(1, [0, 1]).step == 0
    assert w_of(job.pull()) == [0, -1]


def test_with_a_log_every_answered_push_survives_a_crash_and_counts_once(cluster: Cluster, control: Control) -> None:
    job = UnaryJob(control, mode="async", settings={"durability": "log", **NO_TIMED_SNAPSHOTS}).create()
    for _ in range(5):
        job.step(0, [1, 0])
        last = job.step(1, [0, 2])
    crash(cluster, job)
    assert "already counted" in job.push(1, last, [0, 2]).reason
    pulled = job.pull(1)
    assert (w_of(pulled), pulled.step, pulled.version) == ([-5, -10], 5, 10)


@pytest.mark.long
@pytest.mark.parametrize("steps", [3, 2], ids=["in the middle", "the last push"])
def test_with_a_log_a_push_is_not_confirmed_while_the_disk_is_full(
    cluster: Cluster, control: Control, steps: int
) -> None:
    job = UnaryJob(control, workers=1, steps=steps, mode="async", settings={"durability": "log"}).create()
    job.step(0, [1, 0])
    pulled = job.pull(0)
    resource_limit(control.process.pid, 1)
    with refused("UNAVAILABLE", "not safe"):
        job.push(0, pulled, [0, 1])
    if steps == 2:
        # The job has ended, but its result is not saved.
        assert not job.push(0, pulled, [0, 1]).counted
        job.waiting_pull(0).cancel()
    else:
        with refused("UNAVAILABLE", "not safe"):
            job.push(0, pulled, [0, 1])
    crash(cluster, job)
    assert job.push(0, pulled, [0, 1]).counted
    assert w_of(job.pull()) == [-1, -1]


@pytest.mark.ci
def test_sigterm_tells_waiting_calls_to_try_again_and_loses_no_round(cluster: Cluster, control: Control) -> None:
    job = UnaryJob(control, settings=NO_TIMED_SNAPSHOTS).create()
    for rank in (0, 1, 0):
        job.step(rank, [1, 2])
    calls = UnaryJob(control, "next").start_create(), job.waiting_pull(0)
    control.process.terminate()
    for call in calls:
        with refused("UNAVAILABLE"):
            call.result()
    assert control.process.wait(DEADLINE_S) == 0
    job.control = start(cluster, control.address)
    pulled = job.pull(0)
    assert (w_of(pulled), pulled.step) == ([-1, -2], 1)


@pytest.mark.long
def test_a_server_without_its_state_says_that_the_job_is_gone(cluster: Cluster) -> None:
    job = UnaryJob(cluster.server()).create()
    crash(cluster, job)
    with refused("OUT_OF_RANGE", "--state"):
        job.pull(0)
