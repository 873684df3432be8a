"""`paramserver demo`: a linear regression, compared with its closed-form solution."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.client.connection.updates import Point
from paramserver.client.progress.terminal import Progress
from paramserver.launch.local.cluster import check_counts
from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.training.runs.attempt import TrainingAttempt
from paramserver.wire.errors import JobFailed
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array

SOURCE = "builtin:linear"
SHARDS = 4

#: The loss is quadratic with curvatures of about 2.5 and 0.13. Each step of full gradient descent with rate 0.7 leaves
#: at most 0.91 of the error, and 400 steps leave 1e-16.
STEPS = 400
LEARNING_RATE = 0.7
_SYNC_SETTINGS = STEPS, {"learning_rate": LEARNING_RATE}
#: In the other modes each shard pulls θ towards its own solution, and these solutions are up to 0.04 apart. A learning
#: rate that decays to zero makes θ converge to their mean. Smaller rates average over more updates, but forget the
#: initial θ more slowly.
_ASYNC_SETTINGS = 800, {"learning_rate": 0.16, "schedule": "cosine"}


class DemoResult(NamedTuple):
    """Slope (`w`) and intercept (`b`), trained and exact."""

    theta: dict[str, float]
    #: The least-squares solution by `numpy.linalg.lstsq`.
    closed_form: dict[str, float]
    #: Mean squared error at the end.
    loss: float
    #: Median duration of a round (one step of all shards) in milliseconds.
    round_ms: float


def demo_job(mode: str = "sync", **changes: dict[str, Any]) -> Job:
    """Return the job: 1000 noisy points of y = 2x + 1 in four shards, full-batch gradients, float64.

    `changes` maps a section of the job to the keys to override in it.

    Raises:
        JobError: if the mode is unknown.
    """
    steps, optimizer = _SYNC_SETTINGS if mode == "sync" else _ASYNC_SETTINGS
    sections: dict[str, Any] = {
        "task": {"use": "linear_regression"},
        "data": {"source": SOURCE, "shards": SHARDS, "batch_size": 0},
        "train": {"mode": mode, "steps": steps, "dtype": "float64"},
        "optimizer": optimizer,
        # The demo leaves no files.
        "server": {"durability": "none"},
    }
    sections |= {name: sections.get(name, {}) | keys for name, keys in changes.items()}
    return Job.from_dict(sections, origin="demo").with_all_set()


def run_demo(mode: str = "sync", workers: int = 4, progress: Progress | None = None) -> DemoResult:
    """Train the demo with local processes and solve it in closed form.

    Raises:
        RequestError: if the mode or a number of processes is wrong.
        JobFailed: if training fails.
    """
    check_counts(workers)
    with TrainingAttempt(demo_job(mode), None, Access.unrestricted(Path.cwd())) as training:
        result = training.run_locally(workers, progress)
    if result.status != "done":
        raise JobFailed(result.reason)
    return compare(result.theta, result.history)


def print_demo(result: DemoResult) -> None:
    """Print the trained and the exact solution."""
    print(f"{'':12}{'trained':>20}{'exact':>20}{'difference':>12}")
    for name, meaning in (("w", "slope w"), ("b", "intercept b")):
        trained = result.theta[name]
        exact = result.closed_form[name]
        print(f"{meaning:12}{trained:20.15f}{exact:20.15f}{abs(trained - exact):12.1e}")
    print(f"loss {result.loss:.4f}; the median step took {result.round_ms:.1f} ms")


def compare(theta: dict[str, Array], history: Sequence[Point]) -> DemoResult:
    """Return the trained line beside the exact one."""
    return DemoResult(
        theta={name: float(values.item()) for name, values in sorted(theta.items())},
        closed_form=exact_line(),
        loss=history[-1].loss,
        round_ms=round_ms(history),
    )


def exact_line() -> dict[str, float]:
    """Return slope and intercept of the best line through the points of the demo."""
    source = open_source(SOURCE)
    return closed_form(*source.read(0, source.rows))


def closed_form(x: NDArray[Any], y: NDArray[Any]) -> dict[str, float]:
    """Return slope and intercept of the least-squares line; x has shape (n, 1), y has shape (n,)."""
    solution = np.linalg.lstsq(np.column_stack([x, np.ones(len(x))]), y, rcond=None)[0]
    return {"b": float(solution[1]), "w": float(solution[0])}


def round_ms(history: Sequence[Point]) -> float:
    """Return the median duration of a step in milliseconds."""
    step_durations = [
        (later.seconds - earlier.seconds) / (later.step - earlier.step)
        for earlier, later in itertools.pairwise(history)
    ]
    return 1000 * statistics.median(step_durations) if step_durations else 0.0
