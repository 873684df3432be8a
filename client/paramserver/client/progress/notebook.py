"""Shows progress and results in a notebook."""

from __future__ import annotations

import sys
from collections.abc import Callable
from html import escape
from typing import TYPE_CHECKING, Any

from paramserver.client.connection.client import ENDED, Update, Validation
from paramserver.client.pictures.loss_curve import loss_curve
from paramserver.client.pictures.workers import busy_shares

if TYPE_CHECKING:
    from paramserver.client.results.result import Result

#: Progress is shown only after this time.
_FIRST_S = 0.5


def progress() -> Callable[[Update], None] | None:
    """Return a function that shows progress below the current cell; None outside a notebook."""
    ipython: Any = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    if not hasattr(shell, "kernel"):
        return None
    shown: Any = ipython.display
    handles: list[Any] = []
    validation = ""

    def show(update: Update) -> None:
        nonlocal validation
        if update.validations:
            validation = f" · validation: {_scores(update.validations[-1])}"
        if update.seconds < _FIRST_S:
            return
        content = shown.HTML(f"<div>{_line(update)}{escape(validation)}</div>")
        if handles:
            handles[0].update(content)
        else:
            handles.append(shown.display(content, display_id=True))

    return show


def _line(update: Update) -> str:
    """Return a bar, the epoch, the time and the loss."""
    loss = "" if update.loss is None else f" · loss {update.loss:.6g}"
    state = "" if update.state == "train" else f" · {escape(update.state)}"
    bar = "" if update.state in ENDED else f'<progress value="{update.step}" max="{update.total_steps}"></progress> '
    steps = f"step {update.step} of {update.total_steps}"
    return f"{bar}{steps} · epoch {update.epoch:.3g} · {update.seconds:.1f} s{state}{loss}"


def result_html(result: Result) -> str:
    """Return the loss curve, and a table with the scores and what each worker did."""
    rows = {result.status: result.reason, "time": f"{result.seconds:.3g} s for {result.steps} steps"}
    if result.data is not None:
        rows["data"] = str(result.data)
    if result.loss is not None:
        rows["training loss"] = f"{result.loss:.6g}"
    if result.privacy is not None:
        rows["privacy"] = str(result.privacy).replace("\n", ". ")
    if result.best is not None:
        rows["best validation"] = f"{_scores(result.best)}, after epoch {result.best.epoch:.4g}"
    rows |= {name: f"{value:.6g}" for name, value in result.metrics.items()}
    busy = {name: f", busy {share:.0%} of the time" for name, share in busy_shares(result.timeline).items()}
    rows["computed by"] = (
        ", ".join(
            f"{name} ({count} gradients{busy.get(name, '')})" for name, count in sorted(result.gradient_counts.items())
        )
        or "this process; for worker processes, set workers"
    )
    if result.run is not None:
        rows["files"] = str(result.run)
    cells = "".join(
        f'<tr><th style="text-align: left">{escape(name)}</th><td style="text-align: left">{escape(value)}</td></tr>'
        for name, value in rows.items()
    )
    curve = loss_curve(result.job, result.history, result.validations, result.modes) if result.history else ""
    return f"<div>{curve}<table>{cells}</table></div>"


def _scores(validation: Validation) -> str:
    return ", ".join(f"{name} {value:.6g}" for name, value in validation.scores.items())
