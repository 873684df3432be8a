"""Plots training runs with matplotlib: which worker computed when, the losses over time, and the staleness."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from paramserver.client.progress.words import format_seconds
from paramserver.training.results.loss_plot import GREY, colours_of, draw_losses
from paramserver.training.results.result import Result, read_without_model
from paramserver.training.results.timeline import (
    busy_shares,
    mean_seconds,
    readable_seconds,
    start_time,
    steps_by_worker,
)
from paramserver.wire.errors import RequestError
from paramserver.wire.job.timing import Span

if TYPE_CHECKING:
    from matplotlib.artist import Artist
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

#: Maximum number of workers in a panel.
_MAX_WORKERS = 16

#: A run with up to this many steps is drawn as a whole.
_MAX_STEPS_DRAWN_IN_FULL = 120
#: Number of steps that are drawn from the start of a long run.
_FIRST_STEPS = 40
#: Maximum number of histograms in a row.
_MAX_COLUMNS = 4
#: Maximum number of bars in a histogram.
_MAX_BARS = 40
#: A histogram is logarithmic if one bar is more than this many times as high as another.
_LOG_SCALE_RATIO = 100

# Sizes in inches.
_WIDTH = 7.5
_SIDE_BY_SIDE_WIDTH = 11.0
_ROW_HEIGHT = 0.18
_PANEL_PADDING = 0.5
_LOSS_HEIGHT = 2.4
_HISTOGRAM_SIZE = 2.6

_DEAD_STYLE: dict[str, Any] = {"color": "black", "linewidth": 1.5, "marker": "X", "markersize": 7, "markeredgewidth": 0}

#: A result, or the directory of a run.
Drawable: TypeAlias = Result | str | Path


def plot(
    *results: Drawable | Sequence[Drawable] | Mapping[str, Drawable],
    file: str | Path | None = None,
    window: tuple[float, float] | None = None,
) -> Figure:
    """Draw which worker computed when, and the losses over time; return the matplotlib figure.

    Each bar is a gradient that a worker computed; in the gaps it waited. A cross marks the death of a worker, and a
    black line shows how long it was dead. Runs without worker processes have no bars, only losses. If the bars show
    the whole training, the losses are below them on the same time axis. Otherwise, they are beside them.

    This needs matplotlib: `pip install 'paramserver[plot]'`.

    Example:
        >>> import paramserver as ps
        >>> results = {
        ...     mode: ps.simulate("linear_regression", "builtin:linear", workers=[1, 5], mode=mode, steps=5)
        ...     for mode in ("sync", "async")
        ... }
        >>> figure = ps.plot(results)

    Args:
        results: the results or run directories to compare, also in a list. A dictionary gives them names. Otherwise, a
            result is named after its mode, and a run after its directory. No code is loaded from a directory.
        file: where to write the picture: a name that ends with `.png`, `.svg`, `.pdf` or another matplotlib format.
        window: the time that the bars show, such as `(10, 20)`, in seconds since training began. By default, they show
            a short training as a whole, and the start of a long one.

    Raises:
        RequestError: if matplotlib is missing or does not know the format, an argument is invalid, or a directory has
            no run that has ended.
    """
    named = _load_results(results)
    if window is not None and not 0 <= window[0] < window[1] < math.inf:
        raise RequestError(f"window is {window!r}; two rising times in seconds are expected, such as (10, 20)")
    recorded = {name: result for name, result in named.items() if result.timeline}
    rows = [min(len(steps_by_worker(result.timeline, result.deaths)), _MAX_WORKERS) for result in recorded.values()]
    heights = [_PANEL_PADDING + _ROW_HEIGHT * count for count in rows]
    longest = max(map(_duration, named.values()))
    is_whole = all(window is None and _fits(result.timeline, longest) for result in recorded.values())
    size = (
        (_WIDTH, sum(heights) + _LOSS_HEIGHT)
        if is_whole
        else (_SIDE_BY_SIDE_WIDTH, max(_LOSS_HEIGHT, sum(heights)) + 2 * _PANEL_PADDING)
    )
    with _figure(size, file) as figure:
        if is_whole:
            *panels, losses = figure.subplots(len(rows) + 1, height_ratios=[*heights, _LOSS_HEIGHT], squeeze=False)[
                :, 0
            ]
        else:
            grid = figure.add_gridspec(len(rows), 2, height_ratios=heights, width_ratios=(3, 2), wspace=0.06)
            *panels, losses = map(figure.add_subplot, [*(grid[row, 0] for row in range(len(rows))), grid[:, 1]])
        draw_losses(losses, named, columns=5 if is_whole else 2)
        losses.locator_params(axis="x", nbins=9 if is_whole else 5)
        if recorded and is_whole:
            window = 0, longest
            losses.set_xlim(window)
        if recorded:
            _draw_timelines(panels, recorded, colours_of(named), window)
    return figure


def plot_staleness(
    *results: Drawable | Sequence[Drawable] | Mapping[str, Drawable], file: str | Path | None = None
) -> Figure:
    """Draw a histogram of `Result.staleness` for each result, side by side; return the matplotlib figure.

    Example:
        With three equally fast workers in `async`, nearly every gradient is two updates old.

        >>> import paramserver as ps
        >>> result = ps.simulate("linear_regression", "builtin:linear", workers=3, mode="async", steps=200)
        >>> result.staleness
        {0: 9, 1: 9, 2: 582}
        >>> figure = ps.plot_staleness(result)

    Args:
        results, file: as for `plot`.

    Raises:
        RequestError: as `plot` does.
    """
    named = _load_results(results)
    rows = math.ceil(len(named) / _MAX_COLUMNS)
    columns = math.ceil(len(named) / rows)
    max_staleness = max(max(result.staleness, default=0) for result in named.values())
    width = max_staleness // _MAX_BARS + 1
    edges = np.arange(0, max_staleness + width + 1, width) - 0.5
    with _figure((_HISTOGRAM_SIZE * max(2, columns), _HISTOGRAM_SIZE * rows), file) as figure:
        for number, (name, colour) in enumerate(colours_of(named).items(), start=1):
            axes = figure.add_subplot(rows, columns, number)
            counts = named[name].staleness
            heights = np.histogram([*counts], edges, weights=[*counts.values()])[0]
            axes.bar(edges[:-1] + width / 2, heights, 0.85 * width, color=colour)
            mean = np.average([*counts], weights=[*counts.values()]) if counts else math.nan
            axes.set_title(f"{name}\nmean {mean:.3g}, maximum {max(counts, default=0)}", fontsize=10, loc="left")
            axes.locator_params(integer=True, min_n_ticks=1, nbins=6)
            # Use a log scale if a slow worker's few gradients would otherwise be invisible.
            if counts and heights.max() > _LOG_SCALE_RATIO * heights[heights > 0].min():
                axes.set_yscale("log")
                axes.set_ylim(bottom=0.5)
            axes.spines[["top", "right"]].set_visible(False)
        figure.supxlabel("staleness: updates between pull and push", fontsize=10)
        figure.supylabel("gradients", fontsize=10)
    return figure


@contextmanager
def _figure(inches: tuple[float, float], file: str | Path | None) -> Iterator[Figure]:
    """Yield a new figure, and write it to the file afterwards."""
    try:
        from matplotlib import pyplot
    except ImportError:
        raise RequestError("plot() needs matplotlib, which is missing: pip install 'paramserver[plot]'") from None
    figure = pyplot.figure(figsize=inches, layout="constrained")
    try:
        yield figure
        if file is not None:
            _write(figure, Path(file))
    finally:
        # Close the figure, or a notebook would show it twice: as the return value and as an open figure.
        if file is not None or "inline" in pyplot.get_backend():
            pyplot.close(figure)


def _fits(timeline: Sequence[Span], seconds: float) -> bool:
    """Return whether the steps of each worker can be told apart on an axis of this length."""
    first = start_time(timeline)
    paces = [(steps[-1].end - first) / len(steps) for steps in steps_by_worker(timeline).values()]
    return seconds <= _MAX_STEPS_DRAWN_IN_FULL * min(paces)


def _duration(result: Result) -> float:
    return max([result.seconds, *(span.end for span in result.timeline)])


def _load_results(arguments: Sequence[object]) -> dict[str, Result]:
    """Return the results by name, and read those that are given as directories."""
    entries: list[tuple[object, object]] = []
    for argument in arguments:
        if isinstance(argument, Mapping):
            entries += argument.items()
        elif isinstance(argument, list | tuple):
            entries += [("", drawable) for drawable in argument]
        else:
            entries.append(("", argument))
    if not entries:
        raise _argument_error("nothing")
    names = []
    results = []
    for name, drawable in entries:
        if isinstance(drawable, Result):
            names.append(str(name) or drawable.job.train.mode)
            results.append(drawable)
        elif isinstance(drawable, str | Path):
            run = Path(drawable).expanduser()
            names.append(str(name) or run.resolve().name)
            results.append(read_without_model(run))
        else:
            raise _argument_error(type(drawable).__name__)
    return {
        name if names.count(name) == 1 else f"{name} {names[:number].count(name) + 1}": result
        for number, (name, result) in enumerate(zip(names, results, strict=True))
    }


def _argument_error(description: str) -> RequestError:
    return RequestError(
        f"plot() got {description}; results of trainings or run directories are expected, as in plot(result) or "
        'plot({"first": result, "second": "runs/digits"})'
    )


def _write(figure: Figure, file: Path) -> None:
    from matplotlib import rc_context

    extension = file.suffix[1:].lower()
    if extension not in figure.canvas.get_supported_filetypes():
        raise RequestError(f"file is {str(file)!r}; a name that ends with .png, .svg or .pdf is expected")
    # Omit the date, so that the same results produce an identical file.
    date = {"svg": {"Date": None}, "pdf": {"CreationDate": None}}.get(extension)
    # Embed TrueType fonts, because many journals reject matplotlib's default Type 3 fonts.
    with rc_context({"pdf.fonttype": 42, "svg.hashsalt": "paramserver"}):
        figure.savefig(file, dpi=200, metadata=date)


def _draw_timelines(
    panels: Sequence[Axes],
    named: Mapping[str, Result],
    colours: Mapping[str, str],
    window: tuple[float, float] | None,
) -> None:
    """Draw a panel for each result, all with the same scale."""
    from matplotlib.lines import Line2D
    from matplotlib.patches import Patch

    seconds = min(readable_seconds(result.timeline, _FIRST_STEPS) for result in named.values())
    for axes, (name, result) in zip(panels, named.items(), strict=True):
        first = start_time(result.timeline)
        axes.set_xlim(window or ((0, seconds) if first < seconds else (first, first + seconds)))
        title = f"{name}: {sum(result.gradient_counts.values())} gradients in {format_seconds(_duration(result))}"
        title += f" ({result.optimizer})"
        _draw_workers(axes, result, colours[name], title)
    if len({axes.get_xlim() for axes in panels}) == 1:
        for axes in panels[:-1]:
            axes.tick_params(labelbottom=False)
    panels[-1].set_xlabel("seconds")
    meanings = {
        "computes a gradient": _counted_style(GREY),
        "waits": {"facecolor": "white", "edgecolor": GREY},
    }
    if any(bars.get_hatch() for axes in panels for bars in axes.collections):
        meanings["computes a gradient that does not count"] = _lost_style(GREY)
    handles: list[Artist] = [Patch(label=label, linewidth=0.6, **style) for label, style in meanings.items()]
    if any(axes.lines for axes in panels):
        handles.append(Line2D([], [], label="is dead", **_DEAD_STYLE))
    panels[0].figure.legend(handles=handles, loc="outside upper left", ncols=4, frameon=False, fontsize=9)


def _draw_workers(axes: Axes, result: Result, colour: str, title: str) -> None:
    """Draw a row for each worker: its steps and deaths within the limits of the axes, and how busy it was."""
    start, end = axes.get_xlim()
    workers = steps_by_worker(result.timeline, result.deaths)
    shares = busy_shares(result.timeline, (start, end))
    shown = list(workers)
    if len(workers) > _MAX_WORKERS:
        slowest = sorted(workers, key=lambda name: mean_seconds(workers[name]))[-_MAX_WORKERS:]
        shown = [name for name in workers if name in slowest]
        title += f"; the {_MAX_WORKERS} slowest of {len(workers)} workers"
    # Mention the first death in the title, because it may lie outside the plotted window.
    if result.deaths:
        first = result.deaths[0]
        more = len(result.deaths) - 1
        title += f"; {first.worker} died at {format_seconds(first.start)}"
        if more:
            title += f", and {more} more {'death' if more == 1 else 'deaths'} followed"
    for row, name in enumerate(shown):
        steps = [span for span in workers[name] if span.end > start and span.start < end]
        for lost, style in ((False, _counted_style(colour)), (True, _lost_style(colour))):
            bars = [(span.start, span.end - span.start) for span in steps if span.lost == lost]
            if bars:
                axes.broken_barh(bars, (row - 0.4, 0.8), linewidth=0.6, **style)
        for death in result.deaths:
            if death.worker == name and death.end > start and death.start < end:
                cross = [0] if death.start >= start else []
                axes.plot([max(death.start, start), min(death.end, end)], [row, row], markevery=cross, **_DEAD_STYLE)
        share = f"{shares.get(name, 0):.0%} busy"
        axes.text(1.01, row, share, transform=axes.get_yaxis_transform(), va="center", fontsize=8)
    axes.set_yticks(range(len(shown)), shown, fontsize=8)
    axes.set_ylim(len(shown) - 0.5, -0.5)
    axes.tick_params(axis="y", left=False)
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.set_title(title, fontsize=10, loc="left", wrap=True)


def _counted_style(colour: str) -> dict[str, Any]:
    return {"facecolor": colour, "edgecolor": "white"}


def _lost_style(colour: str) -> dict[str, Any]:
    return {"facecolor": "white", "edgecolor": colour, "hatch": "//////"}
