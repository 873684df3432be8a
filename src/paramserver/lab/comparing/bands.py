"""Draws the scores of several runs of each method as their median, with a band from the lowest to the highest."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.lab.trials.trial import Trial
from paramserver.training.results.loss_plot import DASHES, colours_of, use_log_scale_if_wide
from paramserver.wire.job.watched import Watched

#: Maximum number of points in a line.
_MAX_POINTS = 500


class Quantity(NamedTuple):
    """What the horizontal axis counts."""

    label: str
    #: The attribute of `Trial` that holds the total of this quantity.
    total: str
    #: Returns the value of this quantity at each score of a run.
    at_scores: Callable[[Trial], list[float]]


QUANTITIES = {
    "seconds": Quantity("seconds", "seconds", lambda run: [seconds for seconds, _ in run.curve]),
    "updates": Quantity("updates", "updates", lambda run: [updates for updates, _ in run.counts]),
    "bytes": Quantity("bytes pushed", "pushed_bytes", lambda run: [pushed for _, pushed in run.counts]),
}


def draw_bands(
    axes: Any, methods: Mapping[str, Sequence[Trial]], x: str, watched: Watched, target: float | None
) -> None:
    """Draw a line and a band for each method, over one of the `QUANTITIES`, and a line for the target."""
    low, high = _limits([run for runs in methods.values() for run in runs], watched.is_higher_better)
    if target is not None:
        low, high = min(low, target), max(high, target)
    if not watched.is_higher_better:
        use_log_scale_if_wide(axes, [low, high])
    if low < high:
        axes.update_datalim([(0, low), (0, high)])
        axes.autoscale_view()
        axes.set_autoscaley_on(False)
    bottom, top = axes.get_ylim()
    for number, (method, colour) in enumerate(colours_of(methods).items()):
        grid, scores = _align_curves(methods[method], QUANTITIES[x])
        middle = np.median(scores, axis=0)
        label = method if ((bottom <= middle) & (middle <= top)).any() else f"{method} (off the scale)"
        axes.plot(grid, middle, DASHES[number % len(DASHES)], color=colour, label=label)
        edges = np.clip([scores.min(axis=0), scores.max(axis=0)], bottom, top)
        axes.fill_between(grid, *edges, color=colour, alpha=0.2, linewidth=0)
    if target is not None:
        axes.axhline(target, color="black", lw=0.8, ls="--")
    axes.set_xlim(left=0)
    axes.set_xlabel(QUANTITIES[x].label)
    axes.set_ylabel(f"validation {watched.name}: median and range")
    axes.legend(frameon=False, fontsize=8)


def _align_curves(runs: Sequence[Trial], quantity: Quantity) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return common x values for all runs, and the interpolated scores, of shape (runs, x values)."""
    x_by_run = [quantity.at_scores(run) for run in runs]
    grid = np.unique(np.concatenate(x_by_run))
    grid = grid[grid >= max(run_x[0] for run_x in x_by_run)]
    if len(grid) > _MAX_POINTS:
        grid = np.linspace(grid[0], grid[-1], _MAX_POINTS)
    scores = [
        np.interp(grid, run_x, [score for _, score in run.curve]) for run_x, run in zip(x_by_run, runs, strict=True)
    ]
    return grid, np.array(scores)


def _limits(runs: Sequence[Trial], is_higher_better: bool) -> tuple[float, float]:
    """Return the lowest and the highest score to show. Runs whose loss rises would flatten all others."""
    learning = [run for run in runs if is_higher_better or run.score < run.curve[0][1]]
    scores = [score for run in learning or runs for _, score in run.curve if np.isfinite(score)]
    return min(scores, default=0.0), max(scores, default=0.0)
