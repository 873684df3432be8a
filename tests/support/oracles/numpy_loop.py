"""Trains a program of `numpy_programs` in one plain loop, without the package's code."""

from __future__ import annotations

import numpy as np

from tests.support.workloads.numpy_programs import DIM, RANKS, STEPS, WORDS, Program


def train(program: Program) -> dict[str, np.ndarray]:
    """Return the last θ. A table is a dense array with one row for each of `WORDS`."""
    zeros = np.zeros((WORDS.size, DIM), np.float32)
    theta = {name: program.init.get(f"{name}.rows", zeros) for name in program.tables} or dict(program.init)
    velocity = {name: np.zeros_like(values) for name, values in theta.items()}

    def pull(rows: dict[str, np.ndarray] | None = None) -> dict[str, np.ndarray]:
        if rows is None:
            return {name: np.array(values) for name, values in theta.items()}
        return {name: theta[name][np.searchsorted(WORDS, keys)] for name, keys in rows.items()}

    for step in range(STEPS):
        pushes = [program.compute(pull, rank, step) for rank in range(RANKS)]
        all_samples = sum(samples for _, samples in pushes)
        for name in theta:
            total = sum(_weighted(gradient[name], samples) for gradient, samples in pushes)
            velocity[name] = program.momentum * velocity[name] + total * (1 / all_samples)
            theta[name] = theta[name] - velocity[name] * program.learning_rate
    return theta


def _weighted(gradient: np.ndarray | tuple[np.ndarray, np.ndarray], samples: int) -> np.ndarray:
    if not isinstance(gradient, tuple):
        return gradient * samples
    keys, rows = gradient
    # The gradients of a repeated key are added in float64.
    dense = np.zeros((WORDS.size, DIM), np.float64)
    np.add.at(dense, np.searchsorted(WORDS, keys), rows)
    return (dense * samples).astype(rows.dtype)
