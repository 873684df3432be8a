"""Draws the loss curve of a run as SVG. Importing matplotlib would take longer than most short trainings."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from html import escape
from textwrap import wrap
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.client.connection.client import Point, Validation
from paramserver.wire.job import Job

#: Size of the picture, and of the space around the axes: left, top, right, bottom. Each title line adds `LINE`.
WIDTH, HEIGHT, MARGINS, LINE = 700, 420, (64, 12, 16, 44), 17

#: Number of characters that fit on one line of the picture.
_LETTERS = 96

#: The axis is logarithmic if the largest loss is more than this many times the smallest.
_LOGARITHMIC_FROM = 5.0
#: Losses are clipped here, because the ends of the axis must be finite.
FURTHEST = 1e100

#: Curves with fewer points are not smoothed and show a marker at every point.
FEW = 30
#: Width of the moving average, as a share of all points.
_SMOOTHED_OVER = 0.04
#: Maximum number of points drawn for a curve.
_MOST = 2000

_TRAINING, _VALIDATION = "#1f6feb", "#d1570c"


class Axis(NamedTuple):
    """Maps values to coordinates in the picture."""

    low: float
    high: float
    start: float
    stop: float
    is_log: bool = False

    def place(self, values: Any) -> NDArray[np.float64]:
        """Return where values are drawn."""
        low, high, at = (np.log10(each) if self.is_log else each for each in (self.low, self.high, np.asarray(values)))
        return np.asarray(self.start + (at - low) / (high - low) * (self.stop - self.start))

    def ticks(self) -> list[float]:
        """Return round numbers on the axis."""
        if self.is_log:
            exponents = range(math.floor(math.log10(self.low)), math.ceil(math.log10(self.high)) + 1)
            every = max(1, len(exponents) // 8)
            parts = (1, 2, 5) if len(exponents) < 5 else (1,)
            found = [part * 10.0**exponent for exponent in exponents[::every] for part in parts]
        else:
            step = 10.0 ** math.floor(math.log10((self.high - self.low) / 2))
            step *= next(part for part in (0.5, 1, 2, 5, 10) if (self.high - self.low) / (part * step) <= 7)
            found = [step * n for n in range(math.ceil(self.low / step), math.floor(self.high / step) + 1)]
        return [each for each in found if self.low <= each <= self.high * (1 + 1e-9)]


def loss_curve(
    job: Job, history: Sequence[Point], validations: Sequence[Validation], modes: Mapping[int, str] | None = None
) -> str:
    """Return the loss by epoch as SVG; `history` must not be empty. For `modes` see `Result`."""
    modes = modes or {0: job.train.mode}
    losses = np.clip([point.loss for point in history], -FURTHEST, FURTHEST)
    epochs = np.array([point.epoch for point in history])
    validated = [each for each in validations if np.isfinite(each.loss)]
    scored = np.clip([each.loss for each in validated], -FURTHEST, FURTHEST)
    title = _title(job, history[-1], validated, modes)
    left, top, right, bottom = MARGINS
    is_known = job.privacy is None
    shown = np.append(losses, scored) if is_known else scored if validated else np.ones(1)
    low, high = (float(limit(shown)) for limit in (np.min, np.max))
    is_log = is_wide(low, high)
    if low == high:
        low, high = low - abs(low or 1) / 2, high + abs(high or 1) / 2
    last = max(epochs[-1], *(each.epoch for each in validated), 1e-9)
    across = Axis(0, last, left, WIDTH - right)
    up = Axis(low, high, HEIGHT - bottom, top + LINE * len(title) + 12, is_log)
    parts = [
        *_text_lines(title),
        *_axes(across, up),
        *_changes(across, up, history, modes),
        *(_training(across.place(epochs), up.place(losses)) if is_known else ()),
        *_curve(across.place([each.epoch for each in validated]), up.place(scored), _VALIDATION),
        *_legend(["training", "validation"] if validated else [], up.stop + LINE),
    ]
    style = "font-family: sans-serif; font-size: 12px; background: white"
    size = f'width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}"'
    return f'<svg xmlns="http://www.w3.org/2000/svg" {size} style="{style}">\n' + "\n".join(parts) + "\n</svg>\n"


def is_wide(low: float, high: float) -> bool:
    """Return whether losses from `low` to `high` need a logarithmic axis."""
    return low > 0 and high > _LOGARITHMIC_FROM * low


def thinned(values: NDArray[Any]) -> NDArray[Any]:
    """Subsample the values to as many as a picture can show. The last value is always kept."""
    every = -(-len(values) // _MOST) or 1
    return values[::-every][::-1]


def smoothed(values: NDArray[Any]) -> NDArray[Any]:
    """Return the moving average of the values."""
    reach = max(1, round(len(values) * _SMOOTHED_OVER / 2))
    window = np.ones(2 * reach + 1)
    # At the ends, the average has fewer values.
    return np.convolve(values, window, "same") / np.convolve(np.ones(len(values)), window, "same")


def _training(x: NDArray[Any], y: NDArray[Any]) -> Iterator[str]:
    if len(x) < FEW:
        yield from _curve(x, y, _TRAINING)
        return
    yield _line(x, y, f'stroke="{_TRAINING}" stroke-opacity="0.3"')
    yield _line(x, smoothed(y), f'stroke="{_TRAINING}" stroke-width="1.6"')


def _curve(x: NDArray[Any], y: NDArray[Any], colour: str) -> Iterator[str]:
    """Yield a line, with a marker at each point if there are only a few."""
    yield _line(x, y, f'stroke="{colour}" stroke-width="1.6"')
    for a, b in zip(x, y, strict=True) if len(x) < FEW else ():
        yield f'<circle cx="{a:.1f}" cy="{b:.1f}" r="2.5" fill="{colour}"/>'


def _line(x: NDArray[Any], y: NDArray[Any], style: str) -> str:
    points = " ".join(f"{a:.1f},{b:.1f}" for a, b in zip(thinned(x), thinned(y), strict=True))
    return f'<polyline points="{points}" fill="none" {style}/>'


def _axes(across: Axis, up: Axis) -> Iterator[str]:
    for tick in up.ticks():
        at = float(up.place(tick))
        yield f'<path d="M{across.start} {at:.1f}H{across.stop}" stroke="#ddd"/>'
        yield _text(f"{tick:g}", across.start - 6, at + 4, "end")
    for tick in across.ticks():
        at = float(across.place(tick))
        yield f'<path d="M{at:.1f} {up.start}V{up.stop:.1f}" stroke="#ddd"/>'
        yield _text(f"{tick:g}", at, up.start + 16, "middle")
    yield f'<path d="M{across.start} {up.stop:.1f}V{up.start}H{across.stop}" fill="none" stroke="#444"/>'
    yield _text("epoch", (across.start + across.stop) / 2, up.start + 34, "middle")
    middle = (up.start + up.stop) / 2
    yield f'<text x="14" y="{middle:.1f}" text-anchor="middle" transform="rotate(-90 14 {middle:.1f})">loss</text>'


def _changes(across: Axis, up: Axis, history: Sequence[Point], modes: Mapping[int, str]) -> Iterator[str]:
    """Yield a mark where the mode has changed."""
    for step, mode in list(modes.items())[1:]:
        epoch = next((point.epoch for point in history if point.step >= step), history[-1].epoch)
        at = float(across.place(epoch))
        yield f'<path d="M{at:.1f} {up.start}V{up.stop:.1f}" stroke="#444" stroke-dasharray="4 3"/>'
        is_left = at < (across.start + across.stop) / 2
        yield _text(mode, at + (4 if is_left else -4), up.start - 6, "start" if is_left else "end")


def _legend(names: Iterable[str], top: float) -> Iterator[str]:
    for number, (name, colour) in enumerate(zip(names, (_TRAINING, _VALIDATION), strict=False)):
        x, y = WIDTH - 190 + 90 * number, top
        yield f'<path d="M{x - 24} {y - 4}h18" stroke="{colour}" stroke-width="1.6"/>'
        yield _text(name, x, y, "start")


def _text_lines(lines: Iterable[str]) -> Iterator[str]:
    for number, line in enumerate(lines):
        yield _text(line, MARGINS[0], MARGINS[1] + LINE * (number + 0.7), "start")


def _text(text: str, x: float, y: float, anchor: str) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{escape(text)}</text>'


def _title(job: Job, last: Point, validated: Sequence[Validation], modes: Mapping[int, str]) -> list[str]:
    loss = f"{last.loss:.6g}" if job.privacy is None else "hidden for privacy"
    lines = [
        f"{job.task.name} · {', then '.join(modes.values())}, {job.data.shards} shards",
        f"training loss {loss} after {last.step} steps and {last.seconds:.3g} s",
    ]
    if validated:
        best = min(validated, key=lambda each: each.loss)
        scores = ", ".join(f"{name} {value:.4g}" for name, value in best.scores.items())
        lines += wrap(f"best validation after epoch {best.epoch:.4g}: {scores}", _LETTERS)
    return lines
