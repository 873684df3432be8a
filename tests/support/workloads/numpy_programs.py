"""The data and the gradients of three programs that pull and push. They import nothing of the package.

Each rank has its own data, and its own batch size. All random numbers follow from the rank and the step.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

RANKS = 3
STEPS = 60

FEATURES = 10_000

#: The keys of the words, in ascending order. They are far apart, as hashes are.
WORDS = np.arange(-200, 200) * 1_000_000_007
DIM = 8

#: Like `Connection.pull`.
Pull = Callable[..., dict[str, np.ndarray]]


class Program(NamedTuple):
    init: dict[str, np.ndarray]
    #: Takes `pull`, the rank and the step. Returns the gradient and its number of samples.
    compute: Callable[[Pull, int, int], tuple[dict[str, Any], int]]
    learning_rate: float
    momentum: float = 0.0
    #: The names of its tables. Rows have `DIM` numbers, and start at 0 unless `init` has them.
    tables: tuple[str, ...] = ()


def _least_squares(theta: dict[str, np.ndarray], rng: np.random.Generator, samples: int) -> dict[str, np.ndarray]:
    x = rng.standard_normal((samples, FEATURES), theta["w"].dtype) / 100
    # The bits of a matrix product could depend on the number of threads.
    error = (x * theta["w"]).sum(axis=1) + theta["b"] - (x.sum(axis=1) + 1)
    return {"w": (x * error[:, None]).mean(axis=0), "b": error.mean()}


def _regression(pull: Pull, rank: int, step: int) -> tuple[dict[str, Any], int]:
    samples = 3 + 2 * rank + step % 2
    return _least_squares(pull(), np.random.default_rng([rank, step]), samples), samples


def _federated_averaging(pull: Pull, rank: int, step: int) -> tuple[dict[str, Any], int]:
    rng, samples = np.random.default_rng([rank, step]), 2 + rank
    local = pull()
    for _ in range(3):
        for name, gradient in _least_squares(local, rng, samples).items():
            local[name] -= 0.1 * gradient
    # The local steps must not have changed what a second pull returns.
    return {name: old - local[name] for name, old in pull().items()}, 3 * samples


def _word_vectors(pull: Pull, rank: int, step: int) -> tuple[dict[str, Any], int]:
    """Skip-gram with three negative samples and a squared error."""
    rng, samples = np.random.default_rng([rank, step]), 20 + 3 * rank
    # Frequent words repeat within a batch and across ranks. Rare ones get their row late, or never.
    keys = WORDS[rng.zipf(1.6, (samples, 5)) % WORDS.size]
    centre = pull(rows={"centres": keys[:, 0]})["centres"]
    positive = pull(rows={"contexts": keys[:, 1:2]})["contexts"]
    negative = pull(rows={"contexts": keys[:, 2:]})["contexts"]
    context = np.concatenate([positive, negative], axis=1)
    error = ((centre[:, None] * context).sum(axis=2) - np.float32([1, 0, 0, 0]))[:, :, None] / samples
    gradient = {
        "centres": (keys[:, 0], (error * context).sum(axis=1)),
        "contexts": (keys[:, 1:], error * centre[:, None]),
    }
    return gradient, samples


def _first_line(dtype: str) -> dict[str, np.ndarray]:
    return {"w": np.random.default_rng(1).standard_normal(FEATURES, dtype), "b": np.zeros((), dtype)}


def _first_words() -> dict[str, np.ndarray]:
    return {"centres.keys": WORDS, "centres.rows": np.random.default_rng(2).random((WORDS.size, DIM), "float32") - 0.5}


PROGRAMS = {
    "regression": Program(_first_line("float64"), _regression, learning_rate=0.05, momentum=0.9),
    "words": Program(_first_words(), _word_vectors, learning_rate=0.3, tables=("centres", "contexts")),
    "federated": Program(_first_line("float32"), _federated_averaging, learning_rate=1.0),
}
