"""Draws the losses of training runs with matplotlib, for `paramserver.plot` and for results in a notebook."""

from __future__ import annotations

import io
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from paramserver.client.connection.updates import Point, Validation
from paramserver.wire.job.schema import Job

if TYPE_CHECKING:
    from matplotlib.axes import Axes

#: Colours for colour-blind readers (Okabe and Ito, 2008). Line styles differ too, for black-and-white printing.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
DASHES = ("-", "--", ":", "-.")
GREY = "#777777"
#: Validation curves have a marker at each point.
_MARKER_STYLE: dict[str, Any] = {"marker": "o", "markersize": 3.5}

#: The axis is logarithmic if the largest loss is more than this many times the smallest.
_LOG_SCALE_RATIO = 5.0
#: Losses are clipped here, because the ends of the axis must be finite.
_MAX_LOSS = 1e100
#: Curves with fewer points are not smoothed.
_MIN_SMOOTHED_POINTS = 30
#: Width of the moving average, as a share of all points.
_SMOOTHING_FRACTION = 0.04
#: Maximum number of points drawn for a curve.
_MAX_POINTS = 2000


class Losses(Protocol):
    """The parts of a `Result` that are drawn."""

    @property
    def job(self) -> Job: ...
    @property
    def optimizer(self) -> str: ...
    @property
    def history(self) -> Sequence[Point]: ...
    @property
    def validations(self) -> Sequence[Validation]: ...


def colours_of(names: Iterable[str]) -> dict[str, str]:
    """Return the colour of each result."""
    return {name: COLOURS[number % len(COLOURS)] for number, name in enumerate(names)}


def losses_png(results: Mapping[str, Losses]) -> bytes | None:
    """Return a picture of the losses of results; None if matplotlib is not installed."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        return None
    figure = Figure(figsize=(7, 3), layout="constrained")
    file = io.BytesIO()
    draw_losses(figure.subplots(), results)
    figure.savefig(file, format="png", dpi=100)
    return file.getvalue()


def draw_losses(axes: Axes, results: Mapping[str, Losses], columns: int = 5) -> None:
    """Draw the training and validation losses of all results against time, with a legend of several `columns`."""
    curves = [(_curve(result.history), _curve(result.validations)) for result in results.values()]
    losses = [loss for pair in curves for _, values in pair for loss in values if math.isfinite(loss)]
    if not losses and any(result.job.privacy for result in results.values()):
        text = "Private training reports no loss. Add validation data to see one."
        axes.text(0.5, 0.5, text, ha="center", transform=axes.transAxes)
    is_log = use_log_scale_if_wide(axes, losses)
    colours = colours_of(results)
    have_same_optimizer = len({result.optimizer for result in results.values()}) == 1
    for number, (name, (training, validation)) in enumerate(zip(results, curves, strict=True)):
        style: dict[str, Any] = {"color": colours[name], "linestyle": DASHES[number % len(DASHES)], "linewidth": 1.5}
        seconds, line = training
        if len(line) >= _MIN_SMOOTHED_POINTS:
            axes.plot(_subsample(seconds), _subsample(line), color=colours[name], linewidth=0.8, alpha=0.25)
            line = np.exp(moving_average(np.log(line))) if is_log else moving_average(line)
        label = name if have_same_optimizer else f"{name} ({results[name].optimizer})"
        axes.plot(_subsample(seconds), _subsample(line), label=label, **style)
        axes.plot(*validation, alpha=0.7, **_MARKER_STYLE, **style)
    if any(result.validations for result in results.values()):
        axes.plot([], color=GREY, label="training")
        axes.plot([], color=GREY, label="validation", **_MARKER_STYLE)
    axes.margins(x=0)
    axes.set_xlim(left=0)
    axes.set_xlabel("seconds")
    axes.set_ylabel("loss")
    axes.grid(visible=True, alpha=0.3)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="lower left", bbox_to_anchor=(0, 1), ncols=columns, frameon=False, fontsize=9)


def use_log_scale_if_wide(axes: Axes, losses: Sequence[float]) -> bool:
    """Make the vertical axis logarithmic if these losses span a wide range; return whether they do."""
    is_log = bool(losses) and 0 < _LOG_SCALE_RATIO * min(losses) < max(losses)
    if is_log:
        axes.set_yscale("log")
        axes.set_yticks(_log_ticks(min(losses), max(losses)))
        axes.yaxis.set_major_formatter("{x:g}")
        axes.minorticks_off()
    return is_log


def _curve(points: Sequence[Point | Validation]) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return seconds and losses."""
    points = [point for point in points if not math.isnan(point.loss)]
    losses = np.clip([point.loss for point in points], -_MAX_LOSS, _MAX_LOSS)
    return np.array([point.seconds for point in points]), losses


def _log_ticks(low: float, high: float) -> list[float]:
    """Return round numbers from `low` to `high` for a logarithmic axis."""
    exponents = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    factors = (1, 2, 5) if len(exponents) < 5 else (1,)
    ticks = [factor * 10.0**exponent for exponent in exponents[:: max(1, len(exponents) // 8)] for factor in factors]
    return [tick for tick in ticks if low <= tick <= high * (1 + 1e-9)]


def _subsample(values: NDArray[Any]) -> NDArray[Any]:
    """Subsample the values to as many as a picture can show. The last value is always kept."""
    every = max(1, math.ceil(len(values) / _MAX_POINTS))
    return values[::-every][::-1]


def moving_average(values: NDArray[Any]) -> NDArray[Any]:
    """Return the moving average of the values."""
    radius = max(1, round(len(values) * _SMOOTHING_FRACTION / 2))
    window = np.ones(2 * radius + 1)
    # Divide by the actual number of values in the window, which is smaller near both ends.
    return np.convolve(values, window, "same") / np.convolve(np.ones(len(values)), window, "same")
