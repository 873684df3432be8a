"""Prints results on stdout."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from paramserver.client.connection.status import Status
from paramserver.training.results.result import Result


def print_json(found: Mapping[str, Any]) -> None:
    """Print a JSON object on one line."""
    print(json.dumps(found), flush=True)


def print_result(result: Result) -> None:
    """Print the summary of a run."""
    loss = "" if result.loss is None else f", loss {result.loss:.6g}"
    print(f"{result.status} after {result.steps} steps and {result.seconds:.2f} s{loss}: {result.reason}")
    if result.best is not None:
        scores = ", ".join(f"{name} {value:.6g}" for name, value in result.best.scores.items())
        print(f"parameters after epoch {result.best.epoch:.4g}, with the best validation score: {scores}")
    print_metrics(result.metrics)
    if result.privacy is not None:
        print(f"privacy: {result.privacy}")
    print(f"θ sha256 {result.theta_sha256 or '–'}")
    print(f"run {result.run}")


def print_metrics(metrics: Mapping[str, float]) -> None:
    """Print one metric per line."""
    for name, value in metrics.items():
        print(f"{name} {value:.6g}")


def print_status(status: Status, server: str = "") -> None:
    """Print the status of a server as text."""
    from rich.console import Console

    from paramserver.client.progress.live import fitted

    console = Console(highlight=False)
    if not console.is_terminal:
        # A file or a pipe has no width, and Rich would cut the table to 80 columns.
        console.width = 10_000
    console.print(fitted(console, status, server=server))
