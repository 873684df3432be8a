"""The result of a comparison: a table, a csv file and a picture."""

from __future__ import annotations

import csv
import io
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from html import escape
from pathlib import Path
from statistics import median
from typing import Any, Literal, NamedTuple

from paramserver.lab.comparing.bands import QUANTITIES, draw_bands
from paramserver.lab.trials.table import as_cell, as_table
from paramserver.lab.trials.trial import Trial
from paramserver.training.results.loss_plot import COLOURS
from paramserver.wire.errors import RequestError
from paramserver.wire.job.watched import Watched


class Spread(NamedTuple):
    """The median and the extremes of several runs. Infinity stands for runs that missed the target."""

    median: float
    low: float
    high: float

    def __str__(self) -> str:
        return self.text("never")

    def text(self, if_infinite: str) -> str:
        """Return the median with the extremes in brackets, and a word for infinite values."""
        middle, low, high = (as_cell(value, if_infinite) for value in self)
        return middle if low == high == if_infinite else f"{middle} ({low} to {high})"


@dataclass(frozen=True, repr=False)
class Comparison:
    """The runs of several methods, as `compare` returns them. It prints as a table. Notebooks also show a plot.

    `to_csv` and `plot` write the runs to files.

    Attributes:
        runs: a `Trial` for each run, by method and seed.
        target: the score that ended a run; None: every run trained to its end.
        watch: the name of the score.
    """

    runs: Sequence[Trial]
    target: float | None
    watch: str

    @property
    def methods(self) -> list[str]:
        """The names of the methods, in order."""
        return list(dict.fromkeys(run.method for run in self.runs))

    def of(self, method: str) -> list[Trial]:
        """Return the runs of a method."""
        return [run for run in self.runs if run.method == method]

    def spread(self, method: str, value: str = "seconds") -> Spread:
        """Return the median and the extremes of an attribute of `Trial` over the runs of a method."""
        values = [getattr(run, value) for run in self.of(method)]
        return Spread(median(values), min(values), max(values))

    def to_csv(self, path: str | Path) -> None:
        """Write one line for each run, with the attributes of `Trial` that precede the curve."""
        columns = Trial._fields.index("curve")
        with Path(path).open("w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file, lineterminator="\n")
            writer.writerow(Trial._fields[:columns])
            writer.writerows(run[:columns] for run in self.runs)

    def plot(self, path: str | Path | None = None, x: Literal["seconds", "updates", "bytes"] = "seconds") -> Any:
        """Draw the scores of each method, and what it needs to reach the target; return the matplotlib figure.

        A line is the median over the seeds, and its band goes from the lowest to the highest score. A run that has
        ended keeps its last score, and one that has failed counts as the worst.

        Args:
            path: a new file for the picture. Its extension determines the format, such as `.pdf`, `.svg` or `.png`.
            x: the horizontal axis: virtual seconds, updates of the parameters, or the bytes that workers have pushed.

        Raises:
            RequestError: if `x` is invalid, or matplotlib is not installed.
        """
        if x not in QUANTITIES:
            raise RequestError(f"x is {x!r}; one of {', '.join(map(repr, QUANTITIES))} is expected")
        try:
            from matplotlib.figure import Figure
            from matplotlib.ticker import EngFormatter
        except ImportError:
            raise RequestError("plot() needs matplotlib, which is missing: pip install 'paramserver[plot]'") from None
        has_target = self.target is not None
        figure = Figure(figsize=(9.0 if has_target else 5.0, 3.4), layout="constrained")
        panels = figure.subplots(1, 2 if has_target else 1, squeeze=False)[0]
        runs = {method: self.of(method) for method in self.methods}
        draw_bands(panels[0], runs, x, Watched.parse(self.watch), self.target)
        if has_target:
            self._draw_costs(panels[1], x)
        for axes in panels:
            axes.spines[["top", "right"]].set_visible(False)
            axes.grid(visible=True, axis="x", alpha=0.3)
            if x == "bytes":
                axes.xaxis.set_major_formatter(EngFormatter(unit="B"))
                axes.locator_params(axis="x", nbins=5)
        if path is not None:
            figure.savefig(path, dpi=200)
        return figure

    def _costs(self, method: str, x: str) -> list[float]:
        """Return the seconds, updates or bytes of each run; infinity if it failed or missed the target."""
        return [getattr(run, QUANTITIES[x].total) if run.seconds < math.inf else math.inf for run in self.of(method)]

    def _draw_costs(self, axes: Any, x: str) -> None:
        """Draw a bar up to the median, and a dot for each run that reached the target."""
        for row, method in enumerate(self.methods):
            costs = self._costs(method, x)
            reached = [cost for cost in costs if cost < math.inf]
            if (middle := median(costs)) < math.inf:
                axes.barh(row, middle, 0.6, color=COLOURS[row % len(COLOURS)], alpha=0.6)
            axes.plot(reached, [row] * len(reached), "k.", markersize=4)
            if len(reached) < len(costs):
                text = f"  {len(reached)} of {len(costs)} runs reach it"
                axes.text(max(reached, default=0), row, text, va="center", fontsize=8)
        axes.set_yticks(range(len(self.methods)), self.methods)
        axes.set_ylim(len(self.methods) - 0.5, -0.5)
        axes.set_xlim(left=0)
        axes.set_xlabel(f"{QUANTITIES[x].label} to {self.watch.split()[-1]} {self.target:g}: median, and each run")

    def _table(self) -> list[list[str]]:
        """Return the cells of the table, line by line. Updates and bytes are medians."""
        name = self.watch.split()[-1]
        has_target = self.target is not None
        compared = (
            [f"seconds to {name} {self.target:g}", "runs that reach it"] if has_target else [f"{name} at the end"]
        )
        lines = [["method", "optimizer", "learning rate", *compared, "updates", "bytes pushed"]]
        for method in self.methods:
            runs = self.of(method)
            reached = f"{sum(run.seconds < math.inf for run in runs)} of {len(runs)}"
            cells = [str(self.spread(method)), reached] if has_target else [self.spread(method, "score").text("failed")]
            costs = [as_cell(median(self._costs(method, x)), "") for x in ("updates", "bytes")]
            lines.append([method, runs[0].optimizer, f"{runs[0].learning_rate:g}", *cells, *costs])
        return lines

    def __str__(self) -> str:
        return as_table(self._table())

    __repr__ = __str__

    def _repr_html_(self) -> str:
        lines = ["".join(f"<td>{escape(cell)}</td>" for cell in line) for line in self._table()]
        picture = io.StringIO()
        # Without matplotlib, a notebook shows the table alone.
        with suppress(RequestError):
            self.plot().savefig(picture, format="svg")
        svg = picture.getvalue()
        return f"<table><tr>{'</tr><tr>'.join(lines)}</tr></table>{svg[max(0, svg.find('<svg')) :]}"
