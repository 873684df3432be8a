"""Simulated workers take the time that the caller specifies, and learn the same as real workers."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
from scipy import sparse

import paramserver as ps
from paramserver.lab.simulation import Moment

X = np.random.default_rng(0).normal(size=(400, 5))
Y = X @ np.arange(5.0)
LINE: dict[str, Any] = {"shards": 4, "optimizer": "sgd", "learning_rate": 0.05, "batch_size": 40}


def simulate(workers: Any, **settings: Any) -> ps.Result:
    return ps.simulate("linear_regression", (X, Y), workers=workers, **LINE | settings)


def test_a_synchronous_simulation_matches_real_training_bit_for_bit_whichever_worker_dies() -> None:
    real = ps.train("linear_regression", (X, Y), workers=0, steps=20, **LINE)
    dying = ps.SimulatedWorker([0.5, 3], away=[(4, 9), (20, math.inf)])
    simulated = simulate([1, dying, ps.SimulatedWorker(2, latency=0.1, bandwidth=1000)], steps=20)
    assert simulated.theta_sha256 == real.theta_sha256
    assert any(span.lost for span in simulated.timeline)
    assert [span.end for span in simulated.timeline if span.worker == "w1" and 4 < span.end <= 9] == []


def test_workers_wait_for_the_slowest_only_in_sync_mode() -> None:
    workers, steps = {"w0": 1, "w1": 1, "w2": 1, "w3": 5}, {}
    for mode, policy in {"sync": {}, "ssp": {"staleness": 3}, "async": {}}.items():
        result = simulate([*workers.values()], mode=mode, steps=1000, max_seconds=50, **policy)
        assert result.seconds == pytest.approx(50, abs=5)
        steps[mode] = result.gradient_counts["w0"]
        counted = [span for span in result.timeline if not span.lost]
        assert all(span.end - span.start == pytest.approx(workers[span.worker]) for span in counted)
    assert steps["sync"] in (10, 11)
    assert steps["ssp"] in (13, 14)
    assert steps["async"] in (49, 50)


def test_a_moment_counts_the_gradients_and_their_bytes() -> None:
    seen: list[Moment] = []
    simulate([3] * 4, steps=5, until=seen.append)
    size = 6 * 4
    assert (seen[-1].seconds, seen[-1].gradients, seen[-1].pushed_bytes) == (5 * 3, 5 * 4, 5 * 4 * size)


@pytest.mark.exhaustive
@pytest.mark.parametrize("slow", [5, 100, ps.SimulatedWorker(1, latency=20)])
def test_a_slow_worker_keeps_its_shard_unless_shards_are_balanced_by_speed(slow: Any) -> None:
    kept, moved = (simulate([1, 1, 1, slow], steps=60, **settings) for settings in ({}, {"balance": "speed"}))
    assert (kept.timeline[-1].worker, kept.timeline[-1].step) == ("w3", 59)
    assert kept.seconds >= 60 * 5
    # Three workers need 2 s for four shards.
    assert 60 * 2 <= moved.seconds < 60 * 2.5
    assert moved.theta_sha256 == kept.theta_sha256


def test_a_job_that_sets_the_balance_keeps_it() -> None:
    sections = {"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear"}}
    for server, balance in (({}, "processes"), ({"balance": "speed"}, "speed")):
        job = ps.Job.from_dict({**sections, "server": server})
        assert ps.simulate(job, workers=1, steps=1).job.server.balance == balance
    assert (
        ps.train("linear_regression", (X, Y), workers=0, steps=1, balance="processes").job.server.balance == "processes"
    )


def test_long_steps_are_not_mistaken_for_silence() -> None:
    result = simulate([30] * 4, steps=3, balance="speed")
    assert result.seconds == 3 * 30
    assert not any(span.lost for span in result.timeline)


def test_a_heartbeat_adds_no_latency() -> None:
    def step_s(hidden: int) -> float:
        worker = ps.SimulatedWorker(1, latency=0.25)
        last = ps.simulate("mlp", (X, Y), workers=[worker], steps=3, hidden=[hidden], batch_size=2).timeline[-1]
        return last.end - last.start

    assert step_s(2) == step_s(20_000) == 1.5


@pytest.mark.parametrize("delay", [1, 5])
def test_the_staleness_of_alternating_workers_is_the_number_of_other_workers(delay: int) -> None:
    for max_delay in (delay, delay - 1):
        # With 0, there is no limit.
        limits = {"max_delay": max_delay} if max_delay else {}
        result = simulate([1] * (delay + 1), mode="async", steps=10, shards=delay + 1, **limits)
        is_refused = any(span.lost for span in result.timeline)
        assert is_refused == (0 < max_delay < delay)


def test_equally_fast_workers_take_turns_as_the_backup_worker() -> None:
    result = simulate([1, 1, 1, 1], backup_workers=2, steps=40)
    counted = {span.worker for span in result.timeline if not span.lost}
    assert counted == {"w0", "w1", "w2", "w3"}


def test_transfer_time_is_proportional_to_bytes() -> None:
    [free], [slow] = (
        simulate([ps.SimulatedWorker(1, bandwidth=rate)], steps=1, shards=1).timeline for rate in (math.inf, 1e4)
    )
    size = 6 * 4
    assert free.end - free.start == pytest.approx(1)
    assert slow.end - slow.start > 1 + 2 * size / 1e4


def test_each_local_step_takes_its_time() -> None:
    result = simulate([2] * 4, steps=3, local_steps=5)
    assert result.seconds == pytest.approx(3 * 5 * 2)


@pytest.mark.parametrize("balance", ["processes", "speed"])
def test_a_simulation_without_living_workers_ends(balance: str) -> None:
    result = simulate([ps.SimulatedWorker(1, away=[(5, math.inf)])], steps=1000, balance=balance)
    assert result.status == "stopped"
    assert result.reason == "no simulated worker can go on"


def test_a_callback_sees_every_version_and_can_end_training() -> None:
    seen: list[Moment] = []
    losses: list[float] = []

    def until(moment: Moment) -> bool:
        seen.append(moment)
        losses.append(moment.scores()["loss"])
        return moment.version == 7

    # The slow worker has shard 0, so it would score the parameters in real training.
    result = simulate([9, 1, 1, 1], backup_workers=1, steps=20, until=until, validation=(X, Y))
    assert [(moment.version, moment.seconds) for moment in seen] == [(n, n) for n in range(1, 8)]
    assert result.reason == "stopped by the function until"
    assert losses[-1] == pytest.approx(float(np.mean((result.predict(X) - Y) ** 2)), rel=1e-4)
    assert losses == sorted(losses, reverse=True)


def test_an_error_in_the_callback_reaches_the_caller() -> None:
    with pytest.raises(ps.DataError, match=r"no data\.validation"):
        simulate([1], steps=5, until=lambda moment: moment.scores())


@pytest.mark.parametrize(
    ("worker", "message"),
    [
        ({"seconds": -1}, "seconds is -1; a number from 0 on, several, or a function is expected"),
        ({"seconds": []}, "seconds is "),
        ({"bandwidth": 0}, "bandwidth is 0"),
        ({"away": [(5, 3)]}, "pairs of rising times are expected"),
    ],
)
def test_impossible_workers_are_refused(worker: dict[str, Any], message: str) -> None:
    with pytest.raises(ps.RequestError, match=message):
        ps.SimulatedWorker(**worker)


def test_real_workers_have_a_timeline_too() -> None:
    result = ps.train("linear_regression", (X, Y), workers=2, steps=20, **LINE)
    done = {(span.shard, span.step) for span in result.timeline if not span.lost}
    assert done == {(shard, step) for shard in range(4) for step in range(20)}
    for name in result.gradient_counts:
        own = [span for span in result.timeline if span.worker == name]
        assert all(before.end <= after.start for before, after in pairwise(own))
        assert all(0 <= span.start <= span.end <= result.seconds for span in own)


@pytest.mark.parametrize("model", ["linear_regression", "logistic_regression", "mlp", "sparse_logistic_regression"])
def test_the_mode_changes_no_other_setting_than_staleness(model: str) -> None:
    data = (sparse.csr_array(X) if model.startswith("sparse") else X), Y > 0
    jobs = [ps.simulate(model, data, workers=2, mode=mode, max_seconds=2).job for mode in ("sync", "ssp", "async")]
    others = [job.model_dump(exclude={"train": {"mode", "staleness"}}) for job in jobs]
    assert others[0] == others[1] == others[2]
    assert [job.train.staleness for job in jobs[1:]] == [3, 0]
