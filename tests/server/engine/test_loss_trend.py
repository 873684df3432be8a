"""A program is told if its loss has not fallen, with the likely cause. Noise is not taken for a lack of progress."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import pytest

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.program import program_job
from paramserver.wire.job.states import Cause
from tests.support.server.engine import Cluster

#: The loss of guessing one of ten classes.
CHANCE = math.log(10)
UNMOVED: dict[str, Any] = {"theta": (5.0, 5.001), "learning_rate": 1e-5}


def warning_after(
    losses: Iterable[float],
    workers: int = 1,
    theta: tuple[float, float] = (1.0, 3.0),
    gradient: float = 1.0,
    cause: Cause = "program",
    layers: int = 1,
    ranks: Sequence[int] = (),
    **settings: Any,
) -> str:
    """Push these losses from `ranks`, or from all in turn, and stop. `theta` has the first and last magnitude."""
    cluster = Cluster()
    shapes = {f"w{layer}": (2, 2) for layer in range(layers)}
    cluster.engine = Engine(program_job(shapes, {}, workers, True, settings), BUILT_IN)
    for rank in range(workers):
        cluster.join(str(rank), allowed_shards=frozenset([rank]))
    cluster.finish("0")
    cluster.feed(ev.Sampled(0, 1, gradient, theta[0]))
    for number, loss in enumerate(losses):
        cluster.finish(str(ranks[number] if ranks else number % workers), loss=float(loss), samples=32)
    cluster.feed(ev.Sampled(0, cluster.engine.version, gradient, theta[1]))
    cluster.feed(ev.StopRequested("stopped", cause))
    return cluster.engine.warnings.texts.get("no_gain", "")


def batch_losses(means: Any, rows: int, seed: int) -> Any:
    """Return the mean squared errors of batches with normally distributed errors."""
    return means * np.random.default_rng(seed).chisquare(rows, len(means)) / rows


SILENT = {
    "a small but steady gain": np.linspace(0.693, 0.66, 300),
    "a small gain within the noise": [*[0.6, 0.8] * 50, *[0.57, 0.77] * 50],
    "a gain in the first update": [2.0, *[1.0] * 500],
    "a gain after a long plateau": [*[1.0] * 500, *[0.5] * 100],
    "a gain after a jump": [2.3, 50.0, *np.linspace(2.3, 1.0, 300)],
    "a negative loss that falls": np.linspace(-1, -2, 100),
    "a small fall of a loss with an offset": np.linspace(-493, -500, 100),
    "a first loss long after the start": [*[math.nan] * 50, *[1.0] * 50],
    "a loss of zero": [0.0] * 50,
    "no loss": [math.nan] * 50,
    "too few losses": [1.0] * 19,
    "too much noise": [0.1, 1.9] * 100,
    "losses whose sum overflows": [sys.float_info.max] * 60,
}


@pytest.mark.parametrize("case", SILENT)
def test_there_is_no_warning_without_evidence(case: str) -> None:
    assert not warning_after(SILENT[case])


@pytest.mark.parametrize(
    ("losses", "facts"),
    [
        ([1.5] * 20, "fallen: it began at 1.5 and ended at 1.5."),
        ([1.5, math.nan] * 20, "fallen: it began at 1.5 and ended at 1.5."),
        ([1.5, *[1.49] * 20], "fallen clearly: it began at 1.5 and ended at 1.49."),
        ([2.3, *[0.5] * 900, *[2.3] * 100], "fallen: it began at 2.3 and ended at 2.3."),
        ([2.6, 2.0, 40.0, *[CHANCE] * 50], "fallen clearly: it began at 2.6, jumped to 40 and ended at 2.303."),
    ],
)
def test_the_warning_has_the_first_and_the_last_loss(losses: list[float], facts: str) -> None:
    assert warning_after(losses).startswith(f"the loss has not {facts}")


def test_noisy_batches_usually_show_a_lack_of_progress_and_do_not_imitate_it() -> None:
    flat, falling = np.ones(200), 1 + 0.8 ** np.arange(200)
    assert sum(bool(warning_after(batch_losses(flat, 64, seed))) for seed in range(100)) >= 75
    assert sum(bool(warning_after(batch_losses(flat, 64, seed), **UNMOVED)) for seed in range(100)) >= 85
    for rows in (1, 8, 64):
        assert not any(warning_after(batch_losses(falling, rows, seed)) for seed in range(30))


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"gradient": 0.0}, "check how the gradient is computed"),
        (UNMOVED, "raise learning_rate=1e-05, because θ has hardly moved"),
        ({"theta": (5.0, 5.0)}, "check that each step pulls θ"),
        ({"theta": (0.0, 1.0), "layers": 2}, "θ began as zeros"),
        ({"theta": (0.0, 1.0)}, "check that each step pulls θ"),
        ({"mode": "async", "workers": 4, "momentum": 0.9}, "check that each step pulls θ"),
        ({"workers": 2, "momentum": 0.9}, "check that each step pulls θ"),
    ],
)
def test_the_warning_names_the_likely_cause(settings: dict[str, Any], advice: str) -> None:
    assert advice in warning_after([1.0] * 100, **settings)


def test_a_loss_that_has_risen_needs_a_lower_rate_however_little_theta_has_moved() -> None:
    assert "Otherwise, lower learning_rate" in warning_after([1.0, *[1.2] * 50], **UNMOVED)


@pytest.mark.parametrize("losses", [[0.1, 1.9] * 15, [-1.5] * 20], ids=["noisy", "negative"])
def test_any_loss_is_judged_if_theta_has_not_moved(losses: list[float]) -> None:
    assert not warning_after(losses)
    assert warning_after(losses, **UNMOVED)
    assert warning_after(losses, gradient=0.0)


@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("steps", [19, 20])
def test_every_mode_needs_the_same_number_of_steps_to_be_judged(mode: str, steps: int) -> None:
    assert bool(warning_after([1.0] * 4 * steps, workers=4, mode=mode)) == (steps == 20)


def test_a_rank_with_harder_data_does_not_hide_the_gain_of_another() -> None:
    losses = [*np.linspace(3, 0.5, 20), *[8.0] * 200]
    assert not warning_after(losses, workers=2, ranks=[0] * 20 + [1] * 200, mode="async")


@pytest.mark.parametrize("cause", ["interrupt", "abandoned"])
def test_a_job_that_will_continue_is_not_judged(cause: Cause) -> None:
    assert not warning_after([1.0] * 50, cause=cause)


def test_a_divergence_replaces_the_warning() -> None:
    assert not warning_after([1.0, *[1000.0] * 50])
