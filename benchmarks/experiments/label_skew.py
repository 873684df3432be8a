"""Assigns rows to shards so that each shard has a different mixture of labels, like data from different places."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

import paramserver as ps
from paramserver.tabular.readers.formats import open_source


def digits(shards: int, concentration: float | None, seed: int) -> list[tuple[NDArray[Any], NDArray[Any]]]:
    """Return the training digits as one (x, y) for each shard. The shards are skewed, or alike with None."""
    source = open_source("builtin:digits/train")
    x, y = source.read(0, source.rows)
    ends = np.arange(shards + 1) * len(y) // shards
    # The rows are in random order.
    parts = np.split(np.arange(len(y)), ends[1:-1])
    if concentration is not None:
        parts = deal_by_label(y, [*map(len, parts)], concentration, seed)
    return [(x[rows], y[rows]) for rows in parts]


def compare_on_digits(
    methods: dict[str, dict[str, Any]], model: str, shards: int, seeds: Sequence[int], **settings: Any
) -> list[Any]:
    """Return the runs of `ps.compare`. The key `label_skew` of a method is the concentration for `digits`."""

    def with_data(seed: int, label_skew: float | None, **own: Any) -> dict[str, Any]:
        return {"data": digits(shards, label_skew, seed)} | own

    runs: list[Any] = []
    for seed in seeds:
        runs += ps.compare(
            {name: with_data(seed, **own) for name, own in methods.items()}, model, seeds=[seed], **settings
        ).runs
    return sorted(runs, key=lambda run: list(methods).index(run.method))


def deal_by_label(
    labels: NDArray[Any], sizes: Sequence[int], concentration: float, seed: int
) -> list[NDArray[np.int64]]:
    """Return the rows of every shard in ascending order. Every row belongs to one shard.

    Each shard in turn draws a mixture q ~ Dirichlet(α · p) of the labels, where p are their fractions of all rows, and
    takes random rows accordingly. If a label is used up, the shard takes more of its other labels. With a large
    `concentration` α all shards are similar, with 1 they are skewed, and below 0.1 most have one or two labels.

    Args:
        labels: shape (rows,).
        sizes: number of rows in each shard; the sum is the number of all rows.
        concentration: α, above 0.
        seed: 0 … 2³² − 1.

    Source: Hsu, Qi & Brown, "Measuring the Effects of Non-Identical Data Distribution for Federated Visual
    Classification", 2019, section 3. (Yurochkin et al., "Bayesian Nonparametric Federated Learning of Neural Networks",
    2019, distribute each label over the shards instead, which also makes shards of different sizes.)

    Warning: the last shards get the remaining rows, so their mixtures are less extreme than α implies.
    """
    # numpy guarantees that its legacy generator never changes.
    random = np.random.RandomState(seed)
    _, numbers, counts = np.unique(labels, return_inverse=True, return_counts=True)
    pools = [random.permutation(np.flatnonzero(numbers == label)) for label in range(len(counts))]
    used = np.zeros_like(counts)
    shards = []
    for size in sizes:
        taken = _allot(size, _mixture(random, concentration * counts / counts.sum()), counts - used)
        rows = [pool[start : start + n] for pool, start, n in zip(pools, used, taken, strict=True)]
        shards.append(np.sort(np.concatenate(rows)))
        used += taken
    return shards


def _mixture(random: np.random.RandomState, alpha: NDArray[np.float64]) -> NDArray[np.float64]:
    """Draw from a Dirichlet distribution, even if α is so small that all fractions underflow."""
    gammas = random.standard_gamma(alpha)
    chosen = random.choice(len(alpha), p=alpha / alpha.sum())
    if gammas.sum() == 0:
        gammas[chosen] = 1.0
    mixture: NDArray[np.float64] = gammas / gammas.sum()
    return mixture


def _allot(size: int, mixture: NDArray[np.float64], left: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the number of rows of each label: `size` in total, close to the mixture, and at most those that are
    left."""
    taken = np.zeros_like(left)
    while missing := size - int(taken.sum()):
        rest = left - taken
        weights = np.where(rest > 0, mixture, 0.0)
        if weights.sum() == 0:
            weights = rest.astype(np.float64)
        exact = missing * weights / weights.sum()
        share = np.floor(exact).astype(np.int64)
        # The largest remainders are rounded up.
        share[np.argsort(share - exact, kind="stable")[: missing - int(share.sum())]] += 1
        taken += np.minimum(share, rest)
    return taken
