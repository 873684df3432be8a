"""Generates click logs with ids, counts, empty cells and times, whose labels come from a hidden model."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray

LABEL = "clicked"
TEST_ROWS = 50_000
#: The number of hidden factors of an id, if columns interact.
_RANK = 3
#: The first columns of ids are the ones that interact.
_INTERACTING_COLUMNS = 3


class LogSpec(NamedTuple):
    """What a log looks like. The seed decides everything else."""

    seed: int
    rows: int
    id_columns: int
    count_columns: int
    click_rate: float
    #: The standard deviation of the log-odds, without the interactions.
    signal: float
    has_interactions: bool = False
    #: Adds a column of seconds since 1970, which the test rows continue, and a constant column.
    has_time: bool = False

    @property
    def columns(self) -> int:
        """The number of feature columns."""
        return self.id_columns + self.count_columns + 2 * self.has_time

    @property
    def hashed(self) -> list[str]:
        """The names of the columns of ids."""
        return [f"id{number}" for number in range(self.id_columns)]


def random_spec(seed: int) -> LogSpec:
    """Draw a log with 2 to 40 columns, 2,000 to 3 million rows, and a click rate from 1 % to 30 %."""
    rng = np.random.default_rng([seed, 0])
    columns = int(rng.integers(2, 41)) if seed % 2 else round(_log_uniform(rng, 2, 40))
    has_time = columns >= 6 and rng.random() < 0.4
    count_columns = int(rng.integers(0, columns // 3 + 1))
    return LogSpec(
        seed=seed,
        rows=round(_log_uniform(rng, 2_000, 3_000_000)),
        id_columns=columns - count_columns - 2 * has_time,
        count_columns=count_columns,
        click_rate=_log_uniform(rng, 0.01, 0.3),
        signal=rng.uniform(0.4, 1.8),
        has_interactions=seed % 3 == 0,
        has_time=has_time,
    )


def generate(spec: LogSpec) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return the training rows, and the `TEST_ROWS` rows that follow them."""
    rng = np.random.default_rng([spec.seed, 1])
    rows = spec.rows + TEST_ROWS
    table: dict[str, Any] = {}
    score = np.zeros(rows)
    ids = _draw_ids(rng, spec, rows)
    for name, values in zip(spec.hashed, ids, strict=True):
        score += rng.exponential() * rng.normal(size=values.max() + 1)[values]
        table[name] = _as_text(rng, values)
    for number in range(spec.count_columns):
        activity = rng.normal(size=rows)
        score += rng.normal() * activity
        counts = np.floor(np.exp(rng.uniform(0, 7) + rng.uniform(0.5, 2.5) * activity))
        is_empty = rng.random(rows) < rng.choice([0, 0.05, 0.4, 0.8])
        table[f"count{number}"] = pd.arrays.IntegerArray(counts.astype(np.int64), is_empty)
    if spec.has_time:
        table["time"] = 1_790_000_000 + np.arange(rows) * 7 * 86_400 // spec.rows
        table["year"] = np.full(rows, 2026)
    score *= spec.signal / score.std()
    if spec.has_interactions:
        score += _interactions(rng, ids[:_INTERACTING_COLUMNS])
    table[LABEL] = (rng.random(rows) < _probabilities(score, spec.click_rate)).astype(np.int64)
    frame = pd.DataFrame(table)
    return frame[: spec.rows], frame[spec.rows :]


def _draw_ids(rng: np.random.Generator, spec: LogSpec, rows: int) -> list[NDArray[np.int64]]:
    """Return the ids of each column. In each, a few ids are frequent, and most are rare."""
    columns: list[NDArray[np.int64]] = []
    for number in range(spec.id_columns):
        interacts = spec.has_interactions and number < _INTERACTING_COLUMNS
        size = round(_log_uniform(rng, 10, 300) if interacts else _log_uniform(rng, 3, 1_000_000))
        if columns and not interacts and rng.random() < 0.3:
            # Real logs have columns that follow from others, such as the domain of a site.
            parent = columns[rng.integers(len(columns))]
            columns.append(rng.integers(0, size, parent.max() + 1)[parent])
            continue
        shares = (np.arange(size) + rng.uniform(1, 10)) ** -rng.uniform(0.8, 1.5)
        columns.append(rng.choice(size, rows, p=shares / shares.sum()))
    return columns


def _as_text(rng: np.random.Generator, ids: NDArray[np.int64]) -> Any:
    """Return ids as eight hexadecimal digits. In one column of four, one of the frequent ids is an empty cell."""
    distinct, codes = np.unique(ids, return_inverse=True)
    names = [f"{(each * 2654435761 + 0xA0000000) % 2**32:08x}" for each in distinct.tolist()]
    if rng.random() < 0.25:
        codes = np.where(codes == 1, -1, codes)
    return pd.Categorical.from_codes(codes, names)


def _interactions(rng: np.random.Generator, ids: list[NDArray[np.int64]]) -> NDArray[np.float64]:
    """Return the sum of the products of hidden factors over all pairs of columns, with a deviation of 1."""
    factors = np.array([rng.normal(size=(values.max() + 1, _RANK))[values] for values in ids])
    pairs = (np.square(factors.sum(axis=0)) - np.square(factors).sum(axis=0)).sum(axis=1)
    return np.asarray(pairs / pairs.std())


def _probabilities(score: NDArray[np.float64], mean: float) -> NDArray[np.float64]:
    """Return the sigmoid of the scores, shifted so that it has this mean."""
    low, high = -30.0, 30.0
    for _ in range(25):
        shift = (low + high) / 2
        probabilities = 1 / (1 + np.exp(-score - shift))
        low, high = (shift, high) if probabilities.mean() < mean else (low, shift)
    return np.asarray(probabilities)


def _log_uniform(rng: np.random.Generator, low: float, high: float) -> float:
    return float(np.exp(rng.uniform(np.log(low), np.log(high))))
