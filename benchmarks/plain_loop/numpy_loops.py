"""Trains a numpy perceptron with SGD: `numpy_loops.py plain|program BATCH STEPS FILE`.

Both ways take the same steps. FILE gets the mean seconds of a step, without the first fifth of the steps.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

ROWS = 16_384
LEARNING_RATE = 0.01

rng = np.random.default_rng(0)
X = rng.standard_normal((ROWS, 784), np.float32)
Y = rng.integers(10, size=ROWS)
INIT = {
    "hidden": rng.standard_normal((784, 256), np.float32) / 28,
    "output": rng.standard_normal((256, 10), np.float32) / 16,
}


def rows_of(step: int, batch_size: int) -> Any:
    """Return the row numbers of a step's batch."""
    return np.random.default_rng(step).integers(ROWS, size=batch_size)


def gradient(theta: Mapping[str, Any], rows: Any) -> dict[str, Any]:
    """Return the gradient of the mean cross-entropy."""
    x = X[rows]
    hidden = np.maximum(x @ theta["hidden"], 0)
    errors = np.exp(hidden @ theta["output"])
    errors /= errors.sum(axis=1, keepdims=True)
    errors[np.arange(len(rows)), Y[rows]] -= 1
    errors /= len(rows)
    return {"hidden": x.T @ (errors @ theta["output"].T * (hidden > 0)), "output": hidden.T @ errors}


def plain(batch_size: int, steps: int) -> Iterator[float]:
    """Train alone, and yield the time after each step."""
    theta = dict(INIT)
    for step in range(steps):
        for name, values in gradient(theta, rows_of(step, batch_size)).items():
            theta[name] -= LEARNING_RATE * values
        yield time.perf_counter()


def program(batch_size: int, steps: int) -> Iterator[float]:
    """Compute this rank's part of every batch, and yield the time after each step."""
    import paramserver as ps

    with ps.connect(init=INIT, steps=steps, learning_rate=LEARNING_RATE) as server:
        for step in server.steps():
            rows = rows_of(step, batch_size)[server.rank :: server.workers]
            server.push(gradient(server.pull(), rows), samples=len(rows))
            yield time.perf_counter()


def main() -> None:
    """Train, and append this process's figure to the file."""
    way, batch_size, steps, name = sys.argv[1:]
    times = [*{"plain": plain, "program": program}[way](int(batch_size), int(steps))]
    with Path(name).open("a", encoding="utf-8") as file:
        print(np.diff(times[len(times) // 5 :]).mean(), file=file)


if __name__ == "__main__":
    main()
