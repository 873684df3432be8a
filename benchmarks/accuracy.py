"""Trains a perceptron on Fashion-MNIST with plain numpy, with one worker and with two: `python -m benchmarks.accuracy`.

The perceptron has 784, 256 and 10 units. Rounds are synchronous and have two shards; the plain loop takes the examples
of both in each step. Every process has one BLAS thread.

Needs the idx files of Fashion-MNIST, such as those of Debian's package dataset-fashion-mnist.
"""

from __future__ import annotations

import argparse
import gzip
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

import paramserver as ps
from paramserver.worker.blas_threads import single_threaded_blas

FOLDER = Path("/usr/share/datasets/fashion-mnist")
SHARDS, HIDDEN, RATE, MOMENTUM = 2, 256, 0.1, 0.9

Array = NDArray[Any]


class Ran(NamedTuple):
    """Examples per second in the median step, and accuracy on the test images."""

    samples_per_s: float
    accuracy: float


def plain(folder: Path, batch: int, epochs: int) -> Ran:
    """Train in this process without a server."""
    (x, y), (test_x, test_y) = read_images(folder, "train"), read_images(folder, "t10k")
    rng = np.random.default_rng(0)
    sizes = [(x.shape[1], HIDDEN), (HIDDEN, 10)]
    weights = [(rng.standard_normal(size) * (2 / sum(size)) ** 0.5).astype(np.float32) for size in sizes]
    theta = [weights[0], np.zeros(HIDDEN, np.float32), weights[1], np.zeros(10, np.float32)]
    velocities = [np.zeros_like(values) for values in theta]
    examples = SHARDS * batch
    ends = []
    with single_threaded_blas():
        for _ in range(epochs):
            order = rng.permutation(len(x))
            for start in range(0, len(x), examples):
                rows = order[start : start + examples]
                for values, velocity, slope in zip(theta, velocities, gradient(theta, x[rows], y[rows]), strict=True):
                    velocity *= MOMENTUM
                    velocity += slope
                    values -= RATE * velocity
                ends.append(time.perf_counter())
    hits = np.argmax(_scores(theta, test_x)[1], axis=1) == test_y
    return Ran(examples / median_step(ends), float(hits.mean()))


def served(folder: Path, batch: int, epochs: int, workers: int) -> Ran:
    """Train with a server process and worker processes."""
    with tempfile.TemporaryDirectory() as name:
        # Workers unpack large archives into the cache.
        os.environ["XDG_CACHE_HOME"] = name
        data: dict[str, Any] = {"shards": SHARDS, "batch_size": SHARDS * batch, "standardize": False}
        for key, part in (("source", "train"), ("test", "t10k")):
            data[key] = str(Path(name) / f"{part}.npz")
            x, y = read_images(folder, part)
            np.savez(data[key], x=x, y=y)
        job = ps.Job.from_dict(
            {
                "task": {"use": "mlp", "options": {"hidden": [HIDDEN]}},
                "data": data,
                "train": {"epochs": epochs},
                "optimizer": {"name": "sgd", "learning_rate": RATE, "momentum": MOMENTUM},
            }
        )
        result = ps.train(job, workers=workers, run=Path(name) / "run")
    step_s = median_step([point.seconds for point in result.history])
    return Ran(SHARDS * batch / step_s, result.metrics["test_accuracy"])


def median_step(ends: list[float]) -> float:
    """Return the median seconds of a step."""
    return statistics.median(later - earlier for earlier, later in pairwise(ends))


def gradient(theta: list[Array], x: Array, y: Array) -> list[Array]:
    """Return the gradient of the mean cross-entropy by weights and biases of both layers."""
    w1 = theta[2]
    hidden, scores = _scores(theta, x)
    scores -= scores.max(axis=1, keepdims=True)
    np.exp(scores, out=scores)
    scores /= scores.sum(axis=1, keepdims=True)
    scores[np.arange(len(y)), y] -= 1
    scores /= len(y)
    back = scores @ w1.T
    back *= hidden > 0
    return [x.T @ back, back.sum(axis=0), hidden.T @ scores, scores.sum(axis=0)]


def _scores(theta: list[Array], x: Array) -> tuple[Array, Array]:
    w0, b0, w1, b1 = theta
    hidden = x @ w0
    hidden += b0
    np.maximum(hidden, 0, out=hidden)
    return hidden, hidden @ w1 + b1


def read_images(folder: Path, part: str) -> tuple[Array, Array]:
    """Return the flat images of "train" or "t10k", as float32 in [0, 1], and their classes."""
    images = gzip.decompress((folder / f"{part}-images-idx3-ubyte.gz").read_bytes())
    labels = gzip.decompress((folder / f"{part}-labels-idx1-ubyte.gz").read_bytes())
    # The header of an idx file has four bytes, and four more for each axis.
    y = np.frombuffer(labels, np.uint8, offset=8)
    return np.frombuffer(images, np.uint8, offset=16).reshape(len(y), -1) / np.float32(255), y


WAYS: dict[str, Callable[[Path, int, int], Ran]] = {
    "plain numpy": plain,
    "one worker": partial(served, workers=1),
    "two workers": partial(served, workers=2),
}


def main() -> None:
    """Measure in turn and print the medians."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.accuracy", description="Time training on Fashion-MNIST."
    )
    parser.add_argument("--batch", type=int, default=256, help="examples of a shard in a round (default: %(default)s)")
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--data", type=Path, default=FOLDER, help="folder of the idx files (default: %(default)s)")
    chosen = parser.parse_args()
    if not chosen.data.is_dir():
        parser.exit(2, f"{chosen.data} does not exist; Debian's package dataset-fashion-mnist has the files\n")
    runs = [[way(chosen.data, chosen.batch, chosen.epochs) for way in WAYS.values()] for _ in range(chosen.repeats)]
    for name, found in zip(WAYS, zip(*runs, strict=True), strict=True):
        rate, accuracy = (statistics.median(values) for values in zip(*found, strict=True))
        print(f"{name}: {rate:,.0f} examples/s, accuracy {accuracy:.3f}")


if __name__ == "__main__":
    main()
