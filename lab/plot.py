"""Draws trainings with matplotlib: which worker computed when, and the losses over time."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paramserver.server.controller.timeline import Span
from paramserver.training.results.loss_plot import GREY, colours_of, draw_losses
from paramserver.training.results.result import Result
from paramserver.training.results.timeline import (
    begin,
    busy_shares,
    mean_seconds,
    readable_seconds,
    short_seconds,
    steps_by_worker,
)
from paramserver.wire.errors import RequestError

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

#: Maximum number of workers in a panel.
_MOST_WORKERS = 16

#: Sizes in inches.
_WIDTH, _ROW, _PANEL, _LOSSES = 7.5, 0.18, 0.5, 2.4


def plot(
    *results: Result | Mapping[str, Result],
    file: str | Path | None = None,
    window: tuple[float, float] | None = None,
) -> Figure:
    """Draw which worker computed when, and the losses over time; return the matplotlib figure.

    Each bar is a gradient that a worker computed; in the gaps it waited. Results of runs without worker processes have
    no bars, only losses. This needs matplotlib: `pip install 'paramserver[plot]'`.

    Example:
        >>> import paramserver as ps
        >>> results = {
        ...     mode: ps.simulate("linear_regression", "builtin:linear", workers=[1, 5], mode=mode, steps=5)
        ...     for mode in ("sync", "async")
        ... }
        >>> figure = ps.plot(results)

    Args:
        results: the results to compare. A dictionary gives them names; otherwise they are named after their modes.
        file: where to write the picture: a name that ends with `.png`, `.svg`, `.pdf` or another matplotlib format.
        window: the time that the bars show, such as `(10, 20)`, in seconds since training began. By default, they show
            the start of training, and only as much of it as keeps single steps distinguishable.

    Raises:
        RequestError: if matplotlib is missing or does not know the format, or an argument is invalid.
    """
    named = _named(results)
    if window is not None and not 0 <= window[0] < window[1] < math.inf:
        raise RequestError(f"window is {window!r}; two rising times in seconds are expected, such as (10, 20)")
    try:
        from matplotlib import pyplot
    except ImportError:
        raise RequestError("plot() needs matplotlib, which is missing: pip install 'paramserver[plot]'") from None
    recorded = {name: result for name, result in named.items() if result.timeline}
    rows = [min(len(steps_by_worker(result.timeline)), _MOST_WORKERS) for result in recorded.values()]
    heights = [*(_PANEL + _ROW * count for count in rows), _LOSSES]
    figure = pyplot.figure(figsize=(_WIDTH, sum(heights)), layout="constrained")
    try:
        *panels, below = figure.subplots(len(heights), height_ratios=heights, squeeze=False)[:, 0]
        if recorded:
            _draw_timelines(panels, recorded, colours_of(named), window)
        draw_losses(below, named)
        if file is not None:
            _write(figure, Path(file))
    finally:
        # A notebook shows the returned figure, and would show an open one a second time.
        if file is not None or "inline" in pyplot.get_backend():
            pyplot.close(figure)
    return figure


def _named(results: Sequence[Result | Mapping[str, Result]]) -> dict[str, Result]:
    """Return the results by name; a result without a name is named after its mode."""
    found: list[tuple[str, Any]] = []
    for each in results:
        found += each.items() if isinstance(each, Mapping) else [("", each)]
    wrong = [type(result).__name__ for _, result in found if not isinstance(result, Result)]
    if wrong or not found:
        raise RequestError(
            f"plot() got {wrong[0] if wrong else 'nothing'}; results of trainings are expected, as in plot(result) or "
            'plot({"first": one, "second": other})'
        )
    names = [str(name) or ", then ".join(result.modes.values()) for name, result in found]
    return {
        name if names.count(name) == 1 else f"{name} {names[:number].count(name) + 1}": result
        for number, (name, (_, result)) in enumerate(zip(names, found, strict=True))
    }


def _write(figure: Figure, file: Path) -> None:
    from matplotlib import rc_context

    ending = file.suffix[1:].lower()
    if ending not in figure.canvas.get_supported_filetypes():
        raise RequestError(f"file is {str(file)!r}; a name that ends with .png, .svg or .pdf is expected")
    # Without the date, the same results make the same file.
    date = {"svg": {"Date": None}, "pdf": {"CreationDate": None}}.get(ending)
    # Many journals refuse the type of font that matplotlib embeds by default.
    with rc_context({"pdf.fonttype": 42, "svg.hashsalt": "paramserver"}):
        figure.savefig(file, dpi=200, metadata=date)


def _draw_timelines(
    panels: Sequence[Axes],
    named: Mapping[str, Result],
    colours: Mapping[str, str],
    window: tuple[float, float] | None,
) -> None:
    """Draw a panel for each result, all with the same scale."""
    from matplotlib.patches import Patch

    seconds = min(readable_seconds(result.timeline) for result in named.values())
    for axes, (name, result) in zip(panels, named.items(), strict=True):
        first = begin(result.timeline)
        axes.set_xlim(window or ((0, seconds) if first < seconds else (first, first + seconds)))
        seconds_in_all = max(result.seconds, *(span.end for span in result.timeline))
        title = f"{name}: {sum(result.gradient_counts.values())} gradients in {short_seconds(seconds_in_all)}"
        title += f" ({result.optimizer})"
        _draw_workers(axes, result.timeline, colours[name], title)
    if len({axes.get_xlim() for axes in panels}) == 1:
        for axes in panels[:-1]:
            axes.tick_params(labelbottom=False)
    panels[-1].set_xlabel("seconds")
    meanings = {
        "computes a gradient": _counted(GREY),
        "waits or is away": {"facecolor": "white", "edgecolor": GREY},
    }
    if any(bars.get_hatch() for axes in panels for bars in axes.collections):
        meanings["computes a gradient that does not count"] = _lost(GREY)
    handles = [Patch(label=label, linewidth=0.6, **style) for label, style in meanings.items()]
    panels[0].figure.legend(handles=handles, loc="outside upper left", ncols=3, frameon=False, fontsize=9)


def _draw_workers(axes: Axes, timeline: Sequence[Span], colour: str, title: str) -> None:
    """Draw a row for each worker: its steps within the limits of the axes, and how much of that time it was busy."""
    start, end = axes.get_xlim()
    workers, shares = steps_by_worker(timeline), busy_shares(timeline, (start, end))
    shown = list(workers)
    if len(workers) > _MOST_WORKERS:
        slowest = sorted(workers, key=lambda name: mean_seconds(workers[name]))[-_MOST_WORKERS:]
        shown = [name for name in workers if name in slowest]
        title += f"; the {_MOST_WORKERS} slowest of {len(workers)} workers"
    for row, name in enumerate(shown):
        steps = [span for span in workers[name] if span.end > start and span.start < end]
        for lost, style in ((False, _counted(colour)), (True, _lost(colour))):
            bars = [(span.start, span.end - span.start) for span in steps if span.lost == lost]
            if bars:
                axes.broken_barh(bars, (row - 0.4, 0.8), linewidth=0.6, **style)
        share = f"{shares[name]:.0%} busy"
        axes.text(1.01, row, share, transform=axes.get_yaxis_transform(), va="center", fontsize=8)
    axes.set_yticks(range(len(shown)), shown, fontsize=8)
    axes.set_ylim(len(shown) - 0.5, -0.5)
    axes.tick_params(axis="y", left=False)
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.set_title(title, fontsize=10, loc="left")


def _counted(colour: str) -> dict[str, Any]:
    return {"facecolor": colour, "edgecolor": "white"}


def _lost(colour: str) -> dict[str, Any]:
    return {"facecolor": "white", "edgecolor": colour, "hatch": "//////"}
