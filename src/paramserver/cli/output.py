"""Prints results on stdout."""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paramserver.client.connection.status import JobSummary, Status
from paramserver.client.progress.view import View, phase
from paramserver.client.progress.words import format_count, name_of_loss, platform_text, scores_text
from paramserver.wire.errors import ModelError
from paramserver.wire.job.states import describe_rollback, name_of_end
from paramserver.wire.security.printable import printable

if TYPE_CHECKING:
    from rich.console import Console

    from paramserver.training.results.result import Result

#: A result shows the slopes of a linear regression with at most this many features.
MAX_TERMS = 5


def print_json(record: Mapping[str, Any]) -> None:
    """Print a JSON object on one line. JSON has no NaN and no infinity, so these become null."""
    print(json.dumps(json.loads(json.dumps(record), parse_constant=lambda _: None)), flush=True)


def print_answer(as_json: bool, record: Mapping[str, Any], *lines: object) -> None:
    """Print the record as JSON if `as_json` is set, and otherwise the human-readable lines."""
    if as_json:
        print_json(record)
    else:
        print(*lines, sep="\n", flush=True)


def print_result(result: Result) -> None:
    """Print the summary of a run."""
    loss = "" if result.loss is None else f", {name_of_loss(result.is_loss_recent)} {result.loss:.6g}"
    steps = format_count(result.steps, "step")
    print(f"{result.status} after {steps} and {result.seconds:.2f} s{loss}: {result.reason}")
    if result.data is not None and result.data.sites:
        print(printable(f"training rows: {result.data.describe_sites()}"))
    if result.best is not None:
        if result.job.returns_best:
            which = f"parameters after epoch {result.best.epoch:.4g}, with the best validation score"
        else:
            which = "validation score of the last parameters"
        print(f"{which}: {scores_text(result.best.scores)}")
    print_metrics(result.metrics)
    if coefficients := _coefficients(result):
        print(coefficients)
    if result.privacy is not None:
        print(f"privacy: {result.privacy}")
    print(f"θ sha256 {result.theta_sha256 or '–'}")
    print(f"run directory: {result.run}")


def _coefficients(result: Result) -> str:
    """Return the slopes and the intercept of a small linear regression; empty for any other model."""
    if result.model is None or result.job.task.use != "linear_regression":
        return ""
    try:
        if result.model.linear()[0].size > MAX_TERMS:
            return ""
        *slopes, (_, intercept) = result.coefficients.items()
    except ModelError:
        # Hashed columns have no coefficients.
        return ""
    terms = [f"{'slope' if len(slopes) == 1 else f'slope of {name}'} {value:#.5g}" for name, value in slopes]
    return printable(", ".join([*terms, f"intercept {intercept:#.5g}"]))


def print_metrics(metrics: Mapping[str, float]) -> None:
    """Print one metric per line."""
    for name, value in metrics.items():
        print(f"{name} {value:.6g}")


def print_submitted(status: Status, server: str, run: Path, as_json: bool) -> None:
    """Print where a job is in the queue, and how to get back to it."""
    print_answer(
        as_json,
        {"job": status.job_id, "name": status.name, "state": status.state, "run": str(run)},
        f"job {status.name} {describe_state(status)}",
        f"follow it with: paramserver watch {shlex.quote(status.name)} --server {shlex.quote(server)}",
        f"for the result in {run}, run the same command without --detach",
    )


def describe_state(status: Status) -> str:
    """Return the state of a job as the end of a sentence, such as "is running"."""
    if phase(status.state) == "running":
        return "is running"
    return f"{'has' if status.state == 'failed' else 'is'} {name_of_end(status.state, status.cause)}: {status.reason}"


def print_jobs(jobs: Sequence[JobSummary]) -> None:
    """Print a table of jobs."""
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    for heading in ("job", "owner", "key", "submitted", "state", "steps", "loss"):
        table.add_column(heading, no_wrap=True, justify="right" if heading in ("steps", "loss") else "left")
    for job in jobs:
        submitted = time.strftime("%b %d %H:%M", time.localtime(job.submitted_at)) if job.submitted_at else "–"
        loss = f"{job.loss:.4g}" if job.HasField("loss") else "–"
        if job.is_loss_recent and job.HasField("loss"):
            loss += " (recent)"
        state = name_of_end(phase(job.state), job.cause) + (" (warning)" if job.has_warnings else "")
        cells = job.name, job.submitted_by or "–", job.key, submitted, state, _progress(job), loss
        table.add_row(*map(Text, cells))
    console = _console()
    # Prevent truncation, because a truncated job name could not be pasted into a command.
    console.width = 10_000
    console.print(table)
    for job in jobs:
        if job.reason and (job.state != "done" or job.has_warnings):
            print(f"{job.name}: {job.reason}")


def _progress(job: JobSummary) -> str:
    done, total = (job.updates, job.total_updates) if job.total_updates else (job.steps, job.total_steps)
    unit = " updates" if job.total_updates else ""
    # A job that is done early must not look unfinished.
    if not total or (job.state == "done" and done < total):
        return f"{done}{unit}" if done else "–"
    return f"{done}/{total}{unit}"


def print_status(status: Status, server: str = "", is_verbose: bool = False) -> None:
    """Print the status of a server as text."""
    from paramserver.client.progress.live import fit_to_terminal

    console = _console()
    console.print(fit_to_terminal(console, View(status, server), is_verbose))
    print_status_notes(status, is_verbose)


def print_status_notes(status: Status, is_verbose: bool) -> None:
    """Print what the live view leaves out: the workers' platforms, and a rollback."""
    platforms = _platforms(status) if is_verbose or status.unrepeatable else []
    for line in filter(None, (*platforms, status.unrepeatable)):
        print(line)
    if status.rollback.from_version:
        print(f"the job {describe_rollback(status.rollback.from_version, status.rollback.to_version)}")


def _platforms(status: Status) -> list[str]:
    """Return a line for each system and set of versions that the connected workers have, with their names."""
    names: dict[str, list[str]] = {}
    for worker in status.workers:
        if worker.platform.versions:
            names.setdefault(platform_text(worker.platform), []).append(worker.name)
    if len(names) == 1:
        return [f"workers: {text}" for text in names]
    lines = []
    for platform, (first, *others) in names.items():
        more = f" and {len(others)} more" if others else ""
        lines.append(f"{first}{more}: {platform}")
    return lines


def _console() -> Console:
    from rich.console import Console

    console = Console(highlight=False)
    if not console.is_terminal:
        # A file or a pipe has no width, and Rich would cut the table to 80 columns.
        console.width = 10_000
    return console
