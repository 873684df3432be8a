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
from typing import Any, NamedTuple

from paramserver.lab.trials.table import as_cell, as_table
from paramserver.lab.trials.trial import Trial
from paramserver.training.results.loss_plot import COLOURS, DASHES
from paramserver.wire.errors import RequestError


class Spread(NamedTuple):
    """The median and the extremes of several runs. Infinity stands for runs that missed the target."""

    median: float
    low: float
    high: float

    def __str__(self) -> str:
        if self.low == math.inf:
            return "never"
        return f"{as_cell(self.median)} ({as_cell(self.low)} to {as_cell(self.high)})"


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

    def plot(self, path: str | Path | None = None) -> Any:
        """Draw the scores of all runs over time, and the times to the target; return the matplotlib figure.

        Args:
            path: a new file for the picture. Its extension determines the format, such as `.pdf`, `.svg` or `.png`.

        Raises:
            RequestError: if matplotlib is not installed.
        """
        try:
            from matplotlib.figure import Figure
        except ImportError:
            raise RequestError("plot() needs matplotlib, which is missing: pip install 'paramserver[plot]'") from None
        has_target = self.target is not None
        figure = Figure(figsize=(9.0 if has_target else 5.0, 3.4), layout="constrained")
        panels = figure.subplots(1, 1 + has_target, squeeze=False)[0]
        self._draw_curves(panels[0])
        if has_target:
            self._draw_times(panels[1])
        for axes in panels:
            axes.spines[["top", "right"]].set_visible(False)
            axes.grid(visible=True, axis="x", alpha=0.3)
        if path is not None:
            figure.savefig(path, dpi=200)
        return figure

    def _draw_curves(self, axes: Any) -> None:
        for number, method in enumerate(self.methods):
            for place, run in enumerate(self.of(method)):
                points = [(seconds, score) for seconds, score in run.curve if math.isfinite(score)]
                colour, label = COLOURS[number % len(COLOURS)], None if place else method
                times, scores = zip(*points, strict=True) if points else ((), ())
                axes.plot(times, scores, DASHES[number % len(DASHES)], color=colour, alpha=0.6, lw=0.8, label=label)
        if self.target is not None:
            axes.axhline(self.target, color="black", lw=0.8, ls="--")
        axes.set_xlabel("seconds")
        axes.set_ylabel(f"validation {self.watch.split()[-1]}")
        axes.legend(frameon=False, fontsize=8)

    def _draw_times(self, axes: Any) -> None:
        """Draw a bar up to the median, and a dot for each run that reached the target."""
        for place, method in enumerate(self.methods):
            times = [run.seconds for run in self.of(method)]
            reached = [seconds for seconds in times if seconds < math.inf]
            middle = self.spread(method).median
            if middle < math.inf:
                axes.barh(place, middle, 0.6, color=COLOURS[place % len(COLOURS)], alpha=0.6)
            axes.plot(reached, [place] * len(reached), "k.", markersize=4)
            if len(reached) < len(times):
                text = f"  {len(reached)} of {len(times)} runs reach it"
                axes.text(max(reached, default=0), place, text, va="center", fontsize=8)
        axes.set_yticks(range(len(self.methods)), self.methods)
        axes.invert_yaxis()
        axes.set_xlim(left=0)
        axes.set_xlabel(f"seconds to {self.watch.split()[-1]} {self.target:g}: median, and each run")

    def _table(self) -> list[list[str]]:
        """Return the cells of the table, line by line."""
        name = self.watch.split()[-1]
        has_target = self.target is not None
        compared = f"seconds to {name} {self.target:g}" if has_target else f"{name} at the end"
        lines = [["method", "learning rate", compared, *["runs that reach it"] * has_target]]
        for method in self.methods:
            runs = self.of(method)
            rate = next((run.learning_rate for run in runs if not math.isnan(run.learning_rate)), math.nan)
            cells = [method, f"{rate:g}", str(self.spread(method, "seconds" if has_target else "score"))]
            reached = sum(run.seconds < math.inf for run in runs)
            lines.append([*cells, *[f"{reached} of {len(runs)}"] * has_target])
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
