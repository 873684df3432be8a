"""A job fails if its result is certainly wrong, and only then."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

import paramserver as ps
from tests.support.processes.servers import Servers


def regress(address, name, x, y, batch, steps, sign=1, has_loss=True, **settings):
    """Fit y = w·x on the rows in their order."""
    with ps.connect(address, name, init={"w": 0.0}, workers=1, rank=0, steps=steps, **settings) as server:
        for step in server.steps():
            rows = slice(start := step * batch % len(x), start + batch)
            error = server.pull()["w"] * x[rows] - y[rows]
            server.push({"w": sign * np.mean(error * x[rows])}, batch, np.mean(error**2) / 2 if has_loss else None)
        return float(server.pull()["w"])


RUINED = {
    "slightly too fast": {"learning_rate": 2.05, "steps": 100},
    "short": {"learning_rate": 5, "steps": 8},
    "no loss": {"learning_rate": 2.25, "steps": 100, "has_loss": False},
    "wrong sign": {"learning_rate": 0.1, "steps": 300, "sign": -1},
    "a huge step of adam": {"learning_rate": 1e4, "steps": 30, "optimizer": "adam"},
    "overflow": {"learning_rate": 100, "steps": 400},
    "a huge clipped step": {"learning_rate": 1000, "steps": 101, "clip_norm": 1, "momentum": 0.5},
    "async": {"learning_rate": 2.25, "steps": 100, "mode": "async"},
    "a sum": {"learning_rate": 0.28, "steps": 100, "reduce": "sum"},
}


@pytest.mark.parametrize("case", RUINED)
def test_a_ruined_program_fails_and_its_theta_stays_readable(address, case):
    with np.errstate(over="ignore"), pytest.raises(ps.JobFailed, match="the run diverged"):
        regress(address, case, np.ones(8), np.full(8, 2.0), 8, **RUINED[case])
    assert abs(ps.read(address, case)["w"]) > 10
    with ps.Client(address) as client:
        if case == "overflow":
            # The job waits for its rank, which might push again.
            client.stop(case)
        assert client.status(case).state == "failed"


@pytest.mark.parametrize("seed", range(5))
def test_a_divergence_on_noisy_batches_fails(address, seed):
    x = np.random.default_rng(seed).normal(size=1200)
    with pytest.raises(ps.JobFailed, match="the run diverged"):
        regress(address, f"noisy-{seed}", x, 2 * x, 6, 200, learning_rate=2.8)


SORTED = [*itertools.product(["linear", "exponential"], [3, 3e5], [1, 3], [True, False])]


@pytest.mark.parametrize(("scale", "slope", "epochs", "has_loss"), SORTED)
def test_sorted_data_whose_noise_grows_with_its_values_does_not_fail(address, scale, slope, epochs, has_loss):
    x = np.linspace(0, 1, 4000) if scale == "linear" else np.geomspace(1e-5, 1, 4000)
    y = slope * x * np.random.default_rng(0).normal(1, 0.1, len(x))
    name = f"sorted-{scale}-{slope}-{epochs}-{has_loss}"
    w = regress(address, name, x, y, 20, 200 * epochs, has_loss=has_loss, learning_rate=0.9)
    assert w == pytest.approx(slope, rel=0.1)


@pytest.mark.parametrize(
    ("optimizer", "rate", "spread", "epochs"),
    [("adam", 0.1, 1.5, 2), ("adam", 0.1, 2, 3), ("sgd", 0.003, 1, 1), ("sgd", 0.0005, 1.5, 1)],
)
def test_sorted_prices_that_are_still_being_learnt_do_not_fail(address, optimizer, rate, spread, epochs):
    x = np.sort(np.random.default_rng(0).lognormal(0, spread, 3200))
    name = f"prices-{optimizer}-{spread}"
    assert 12 < regress(address, name, x, 20 * x, 32, 100 * epochs, optimizer=optimizer, learning_rate=rate) < 24


COUNTS = {
    "cubic": lambda step: step**3,
    "exponential": lambda step: 1.3**step,
    "bursts": lambda step: 1e9 if step % 30 == 29 else 1,
}


@pytest.mark.parametrize("settings", [{}, {"reduce": "sum"}, {"mode": "async"}], ids=str)
@pytest.mark.parametrize("case", COUNTS)
def test_counts_do_not_fail_however_they_grow(address, case, settings):
    name = f"{case}-{len(settings)}-{settings.get('mode')}"
    with ps.connect(
        address, name, init={"n": 0.0}, workers=1, rank=0, steps=120, learning_rate=1, **settings
    ) as server:
        for step in server.steps():
            server.push({"n": -float(COUNTS[case](step))})
        assert server.pull()["n"] == pytest.approx(sum(map(COUNTS[case], range(120))))


#: A push is a third of a step, and so adds 0.5.
ASYNC = {"init": {"w": 0.0}, "workers": 3, "mode": "async", "learning_rate": 1.5}


def push_and_stop(address, name, **settings):
    with ps.connect(address, name, **ASYNC | {"rank": 0} | settings) as server:
        for step in server.steps():
            server.push({"w": -1.0}, loss=0.0)
            if step >= 3 and "target_loss" not in settings:
                server.stop()


@pytest.mark.parametrize("settings", [{}, {"steps": 100}, {"target_loss": 0.1}], ids=str)
def test_a_job_fails_if_a_rank_has_never_connected(address, settings):
    name = f"absent-{'-'.join(settings)}"
    ps.connect(address, name, rank=1, **ASYNC, **settings).close()
    with pytest.raises(ps.JobFailed, match="rank 2 has never connected"):
        push_and_stop(address, name, **settings)
    assert ps.read(address, name)["w"] >= 2


def test_workers_without_ranks_may_stay_away(address):
    push_and_stop(address, "no ranks", rank=None)
    with ps.Client(address) as client:
        assert client.status("no ranks").state == "stopped"


@pytest.mark.ci
@pytest.mark.parametrize("count", [1, 2])
def test_a_restarted_server_knows_which_ranks_have_connected(cluster, count):
    servers = Servers(cluster, count, keep=True)
    ps.connect(servers.addresses, "late", rank=1, **ASYNC).close()
    with ps.Client(servers.coordinator.address) as client:
        client.checkpoint()
    servers.kill(0)
    with pytest.raises(ps.JobFailed, match=r"^rank 2 has never connected"):
        push_and_stop(servers.addresses, "late")
    servers.kill(0)
    with ps.Client(servers.coordinator.address) as client:
        assert client.status("late").state == "failed"
        client.resume("late")
    ps.connect(servers.addresses, "late", rank=2, **ASYNC).close()
    push_and_stop(servers.addresses, "late")
    assert ps.read(servers.addresses, "late")["w"] == 2.5
