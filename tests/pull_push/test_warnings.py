"""A program that has diverged or learnt nothing says so to every viewer. One that learns says nothing."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotFinite
from tests.support.command_line import run_cli
from tests.support.processes.cluster import Cluster
from tests.support.processes.servers import Servers

UNSCALED = np.linspace(0, 10, 50)
SCALED = np.linspace(-2, 2, 50)
ADVICE = "scale the features, check the gradient's sign, or lower learning_rate=0.1, and start a new run"
REFUSAL = r"cannot continue from its saved θ, which has exploded.*the run diverged.*another name.*finished_ok=True"

#: Gets w and the step, and returns the gradient and the loss.
Model = Callable[[Any, int], tuple[Any, Any]]


class Crash(Exception):
    """Ends a worker without stopping its job."""


def line(x: Any, has_loss: bool = False) -> Model:
    def model(w: Any, _step: int) -> tuple[Any, Any]:
        error = w * x - 2 * x
        return np.mean(error * x), np.mean(error**2) if has_loss else None

    return model


def train(address: str, name: str, model: Model, crashes_at: int | None = None, **settings: Any) -> list[str]:
    """Train w, and return the warnings. With two servers, w is on the second."""
    settings = {"init": {"a": 0.0, "w": settings.pop("w", 0.0)}, "steps": 300, "learning_rate": 0.1} | settings
    with suppress(Crash), np.errstate(all="ignore"), ps.connect(address, name, workers=1, rank=0, **settings) as server:
        for step in server.steps():
            if step == crashes_at:
                raise Crash
            gradient, loss = model(server.pull()["w"], step)
            server.push({"a": 0.0, "w": gradient}, samples=50, loss=loss)
    return server.warnings


def test_every_viewer_is_warned_once_and_still_gets_theta(
    address: str, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    (warning,) = train(address, "viewers", line(UNSCALED), steps=14)
    assert warning.startswith("the run diverged: the gradients have grown from 67.3 to")
    assert warning.endswith(ADVICE)
    assert caplog.text.count(warning) == 1
    expected = 2 - 2 * (1 - 0.1 * np.mean(UNSCALED**2)) ** 14
    with ps.Client(address) as client:
        for _ in range(2):
            assert ps.read(address, "viewers")["w"] == client.pull("viewers")[0]["w"] == pytest.approx(expected)
        assert client.jobs()[-1].reason == "all 14 steps are complete, but the run diverged"
    assert caplog.text.count(warning) == 3
    run_cli("status", "--server", address)
    assert f"warning: {warning}" in " ".join(capsys.readouterr().out.split())
    run_cli("jobs", "--server", address)
    assert "done (warning)" in capsys.readouterr().out
    run_cli("status", "--json", "--server", address)
    assert json.loads(capsys.readouterr().out)["warnings"] == [{"topic": "diverged", "text": warning}]


def test_a_reader_of_a_failed_job_is_warned(address: str, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ps.JobFailed):
        train(address, "failed", lambda *_: (1e300, None), steps=1, learning_rate=1e300)
    assert ps.read(address, "failed")["w"] == -math.inf
    assert "job failed: the job has failed: the run diverged" in caplog.text
    with ps.Client(address) as client:
        assert [warning.topic for warning in client.status("failed").message.warnings] == [pb.TOPIC_FAILED]
    with pytest.raises(ps.RequestError, match=r"has already ended \(failed: .*choose another name, or delete [^.]*$"):
        train(address, "failed", line(SCALED), steps=1, learning_rate=1e300, finished_ok=True)


@pytest.mark.ci
@pytest.mark.parametrize("count", [1, 2])
def test_the_failure_and_the_refusal_outlast_a_kill_and_the_next_job(cluster: Cluster, count: int) -> None:
    servers = Servers(cluster, count, keep=True)
    with pytest.raises(ps.JobFailed, match="the run diverged") as failed:
        train(servers.addresses, "first", line(UNSCALED), mode="async")
    reason = str(failed.value)
    for _ in range(2):
        servers.kill(0)
        with pytest.raises(ps.RequestError, match=REFUSAL):
            train(servers.addresses, "first", line(SCALED), mode="async", steps=600)
        with pytest.raises(ps.JobFailed, match="the run diverged"):
            train(servers.addresses, "first", line(SCALED), mode="async", finished_ok=True)
        with ps.Client(servers.coordinator.address) as client:
            assert client.status("first").warnings == [f"the job has failed: {reason}"]
            assert [(each.state, each.reason) for each in client.jobs() if each.name == "first"] == [("failed", reason)]
        assert ps.read(servers.addresses, "first")["w"] == pytest.approx(
            2 - 2 * (1 - 0.1 * np.mean(UNSCALED**2)) ** 300
        )
        assert not train(servers.addresses, "next", line(SCALED), finished_ok=True)


def poisson(w: Any, _step: int) -> tuple[Any, Any]:
    """Overflows at the second step, so no push shows any growth."""
    return np.mean((np.exp(w * 20 * UNSCALED) - 5) * 20 * UNSCALED), None


@pytest.mark.ci
def test_an_overflow_after_the_last_snapshot_outlasts_a_restart(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    train(servers.addresses, "late", poisson, crashes_at=1)
    with ps.Client(servers.addresses) as client:
        client.checkpoint()
    with pytest.raises(NotFinite):
        train(servers.addresses, "late", poisson)
    servers.stop(0)
    servers.start(0)
    with pytest.raises(ps.RequestError, match=REFUSAL):
        train(servers.addresses, "late", line(SCALED))


EXPLODING: dict[str, tuple[Model, int | None]] = {
    "overflow": (line(1000 * UNSCALED, has_loss=True), None),
    "overflow at once": (poisson, None),
    "gradients": (line(UNSCALED), 20),
    "loss": (line(UNSCALED, has_loss=True), 10),
}


@pytest.mark.parametrize("case", EXPLODING)
def test_a_mended_program_continues_from_an_exploded_theta_only_on_request(address: str, case: str) -> None:
    model, crashes_at = EXPLODING[case]
    with nullcontext() if crashes_at else pytest.raises(NotFinite, match=ADVICE):
        train(address, case, model, crashes_at)
    before = ps.read(address, case)["w"]
    with pytest.raises(ps.RequestError, match=REFUSAL):
        train(address, case, line(SCALED))
    assert ps.read(address, case)["w"] == before
    with pytest.raises(ps.JobFailed) if case == "overflow" else nullcontext():
        assert not train(address, case, line(SCALED, has_loss=True), finished_ok=True)
    assert (ps.read(address, case)["w"] == pytest.approx(2)) == (case != "overflow")


@pytest.mark.parametrize(("has_loss", "crashes_at"), [(False, 12), (True, 4)])
def test_a_smaller_growth_only_warns(
    address: str, caplog: pytest.LogCaptureFixture, has_loss: bool, crashes_at: int
) -> None:
    train(address, f"mild-{has_loss}", line(UNSCALED, has_loss), crashes_at)
    caplog.clear()
    assert not train(address, f"mild-{has_loss}", line(SCALED, has_loss))
    assert "the run diverged" in caplog.text
    assert ps.read(address, f"mild-{has_loss}")["w"] == pytest.approx(2)


def test_a_rank_can_rejoin_the_others_of_an_exploded_job(address: str, caplog: pytest.LogCaptureFixture) -> None:
    settings: dict[str, Any] = {"init": {"w": 1.0}, "workers": 2, "mode": "async", "learning_rate": 22}
    first = ps.connect(address, "rejoin", rank=0, **settings)
    for _ in zip(range(12), first.steps(), strict=False):
        first.push(first.pull())
    ps.connect(address, "rejoin", rank=1, **settings).close()
    with pytest.raises(ps.JobFailed, match="the run diverged"):
        first.close()
    assert "rank 1: the run diverged" in caplog.text
    with pytest.raises(ps.RequestError, match=REFUSAL):
        ps.connect(address, "rejoin", rank=1, **settings)


@pytest.mark.parametrize(("at", "value"), [(0, math.nan), (1, math.nan), (3, math.inf), (90, math.nan)])
def test_one_bad_value_in_a_healthy_job_is_only_a_refused_push(address: str, at: int, value: float) -> None:
    with pytest.raises(NotFinite, match="Check this step's data"):
        train(address, f"nan-{at}", lambda w, step: (value if step == at else w - 3e5, None))
    assert not train(address, f"nan-{at}", lambda w, _: (w - 3e5, None))


def test_a_job_fails_if_the_gradients_vanish_but_theta_stays_huge(address: str) -> None:
    with pytest.raises(ps.JobFailed, match="the run diverged"):
        train(address, "dead", lambda w, _: (1e4 * (w - 2) if abs(w) < 1e10 else 1.0, None))
    with pytest.raises(ps.RequestError, match=REFUSAL):
        train(address, "dead", line(SCALED), steps=600)


def test_the_last_rank_to_leave_an_unfinished_job_is_warned(address: str, caplog: pytest.LogCaptureFixture) -> None:
    with ps.connect(address, "left", init={"w": 1.0}, workers=1, rank=0, mode="async") as server:
        for _ in zip(range(30), server.steps(), strict=False):
            w = server.pull()["w"]
            server.push({"w": -w}, loss=w * w)
    assert "the loss has risen" in caplog.text


@pytest.mark.parametrize("settings", [{}, {"clip_norm": 1e300}])
@pytest.mark.parametrize("count", [1, pytest.param(2, marks=pytest.mark.ci)])
def test_the_rows_of_a_table_can_diverge(cluster: Cluster, count: int, settings: dict[str, Any]) -> None:
    settings = settings | {"tables": {"t": ps.Table(2, 1.0)}, "steps": 20, "learning_rate": 4}
    server = ps.connect(Servers(cluster, count).addresses, "rows", workers=1, rank=0, **settings)
    for _ in zip(range(20), server.steps(), strict=False):
        server.push({"t": (range(8), server.pull(rows={"t": range(8)})["t"])})
    with pytest.raises(ps.JobFailed, match="the run diverged"):
        server.close()


def test_a_divergence_between_the_last_regular_sample_and_the_end_is_noticed(address: str) -> None:
    with pytest.raises(ps.JobFailed, match="the run diverged"):
        train(address, "sudden", lambda w, step: ((w - 2 + step % 2) * (1 if step < 290 else 200), None))


HEALTHY: dict[str, tuple[Model, dict[str, Any]]] = {
    "optimum": (line(SCALED, has_loss=True), {"w": 2.0}),
    "optimum with adam": (line(100 * UNSCALED, has_loss=True), {"w": 2 + 1e-15, "optimizer": "adam"}),
    "optimum that moves": (lambda w, step: (w - (500 if step > 4 else 1e-9), None), {}),
    "saddle": (lambda w, _: (w * (w * w - 4), None), {"w": 1e-12}),
    "growing counts": (lambda _, step: (-1.0 - 10 * step, None), {"learning_rate": 1}),
    "counts after a quiet start": (lambda _, step: (-1e5 if step > 4 else -(step % 2), None), {"learning_rate": 1}),
    "outlier in a falling loss": (lambda w, step: (w - 500, 1e9 if step == 100 else 1 + (w - 500) ** 2), {}),
}


@pytest.mark.parametrize("case", HEALTHY)
def test_a_healthy_program_gets_no_warning(address: str, caplog: pytest.LogCaptureFixture, case: str) -> None:
    model, settings = HEALTHY[case]
    assert not train(address, case, model, **settings)
    assert "diverged" not in caplog.text


WITHOUT_GAIN: dict[str, tuple[Model, dict[str, Any]]] = {
    "optimum with decay": (line(SCALED, has_loss=True), {"w": 2 + 1e-15, "weight_decay": 0.1}),
    "optimum with a lucky first batch": (lambda w, step: (w - 2.01, 0.1 if step else 0.002), {"w": 2.0}),
    "optimum near 0": (lambda w, step: (w - 0.01, 0.12 if step else 0.06), {}),
    "noisy optimum with decay": (
        lambda w, _: (w - 2, 0.1 + (w - 2) ** 2),
        {"w": 2.0, "weight_decay": 0.3, "learning_rate": 0.01},
    ),
    "outlier in the loss": (lambda w, step: (w - 500, 1e9 if step == 100 else 1.0), {}),
}


@pytest.mark.parametrize("case", WITHOUT_GAIN)
def test_a_healthy_program_without_a_gain_is_told_only_that(
    address: str, caplog: pytest.LogCaptureFixture, case: str
) -> None:
    model, settings = WITHOUT_GAIN[case]
    (warning,) = train(address, case, model, **settings)
    assert warning.startswith("the loss has not fallen: it began at")
    assert "That is expected if θ was already trained" in warning
    assert "diverged" not in caplog.text


def test_every_viewer_learns_that_the_loss_has_not_fallen(address: str, caplog: pytest.LogCaptureFixture) -> None:
    (warning,) = train(address, "tiny", line(SCALED, has_loss=True), learning_rate=1e-5)
    curvature = np.mean(SCALED**2)
    last = np.mean(4 * curvature * (1 - 1e-5 * curvature) ** (2 * np.arange(200, 300)))
    assert f"it began at {4 * curvature:.4g} and ended at {last:.4g}." in warning
    assert "raise learning_rate=1e-05, because θ has hardly moved" in warning
    assert caplog.text.count(warning) == 1
    with ps.Client(address) as client:
        assert client.jobs()[-1].reason == "all 300 steps are complete, but the loss has not fallen"
        assert [each.topic for each in client.status("tiny").message.warnings] == [pb.TOPIC_NO_GAIN]


@pytest.mark.ci
@pytest.mark.parametrize("count", [1, 2])
def test_an_extended_job_is_compared_with_its_first_loss_even_after_a_kill(cluster: Cluster, count: int) -> None:
    def late_start(w: Any, step: int) -> tuple[Any, Any]:
        return (w - 2) * (step >= 50), 1 + (w - 2) ** 2

    servers = Servers(cluster, count, keep=True)
    (warning,) = train(servers.addresses, "extended", late_start, steps=50)
    assert "it began at 5 and ended at 5" in warning
    for steps in (400, 700):
        servers.kill(0)
        assert not train(servers.addresses, "extended", late_start, steps=steps)


def test_a_search_with_the_wrong_sign_warns(address: str) -> None:
    (warning,) = train(address, "sign", lambda w, _: (2 - w, (w - 2) ** 2 / 2), optimizer="lbfgs")
    assert warning.startswith("lbfgs has stalled before the minimum: check the gradient's sign")


def test_a_search_that_gets_more_steps_loses_its_warning(address: str) -> None:
    def model(w: Any, _step: int) -> tuple[Any, Any]:
        return np.sinh(w - 2), np.cosh(w - 2)

    (warning,) = train(address, "short", model, optimizer="lbfgs", steps=3)
    assert "set steps=30" in warning
    assert not train(address, "short", model, optimizer="lbfgs", steps=30)
    assert ps.read(address, "short")["w"] == pytest.approx(2)


@pytest.mark.parametrize("mode", ["sync", "async", "ssp"])
def test_a_setting_of_another_mode_is_named(address: str, caplog: pytest.LogCaptureFixture, mode: str) -> None:
    train(address, f"unused-{mode}", line(SCALED), steps=1, mode=mode, staleness=1)
    assert ("staleness has no effect" in caplog.text) == (mode == "sync")


def test_the_default_decay_rate_needs_its_schedule_too(address: str) -> None:
    with pytest.raises(ps.RequestError, match="decay_rate needs schedule='step'"):
        train(address, "decay", line(SCALED), decay_rate=0.1)


def test_a_search_that_starts_with_a_huge_loss_reaches_the_minimum(address: str) -> None:
    assert not train(address, "huge", lambda w, _: (np.sinh(w - 2), np.cosh(w - 2)), optimizer="lbfgs", w=40.0)
    assert ps.read(address, "huge")["w"] == pytest.approx(2, abs=1e-3)


def test_a_loss_that_rises_slowly_is_noticed_and_more_steps_are_not_advised(address: str) -> None:
    def wrong_sign(w: Any, _step: int) -> tuple[Any, Any]:
        return 2 - w, (w - 2) ** 2 / 2

    (warning,) = train(address, "slow", wrong_sign, learning_rate=0.001)
    assert f"the loss has risen from 2 to {2 * 1.001**598:.6g}" in warning
    with pytest.raises(ps.RequestError, match="but the run diverged") as refused:
        train(address, "slow", line(SCALED), learning_rate=0.001)
    assert "increase steps" not in str(refused.value)
