"""Scores the defaults of both models for click data on generated logs, beside a constant and Vowpal Wabbit."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np
from sklearn.metrics import log_loss

import paramserver as ps
from benchmarks.clicks import vowpal
from benchmarks.clicks.logs import LABEL, LogSpec, generate, random_spec
from benchmarks.page import table

#: The defaults were tuned on seeds below 100.
FIRST_SEED = 3000
LOGS = 48
SHARDS = (1, 4, 32)
#: With this many clicks, a log has enough rows to learn its interactions.
ENOUGH_CLICKS = 5000


class Losses(NamedTuple):
    """The log losses on the test rows of one log. Those of our models are given for each number of shards."""

    spec: LogSpec
    constant: float
    vowpal: float
    linear: dict[int, float]
    factors: dict[int, float]

    def __str__(self) -> str:
        spec = self.spec
        ours = (" ".join(f"{loss:.4f}" for loss in each.values()) for each in (self.linear, self.factors))
        return (
            f"seed {spec.seed}: {spec.rows:9,} rows, {spec.columns:2} columns, {spec.click_rate:3.0%} clicks"
            f"{', interactions' if spec.has_interactions else '':14} | constant {self.constant:.4f} | "
            f"VW {self.vowpal:.4f} | linear {next(ours)} | factorization machine {next(ours)}"
        )


def score(spec: LogSpec) -> Losses:
    """Train all models on a log. Ours get only the settings that describe the data, and the shards."""
    training, test = generate(spec)
    with tempfile.TemporaryDirectory() as name:
        files = Path(name, "training.vw"), Path(name, "test.vw")
        vowpal.write(training, files[0])
        vowpal.write(test, files[1])
        vowpal.train(files[0])
        # Vowpal Wabbit writes six decimals, and a probability that is rounded to 0 would have a huge loss.
        peer = log_loss(test[LABEL], np.clip(vowpal.predict(*files), 1e-6, 1 - 1e-6))

    def ours(use: str, shards: int) -> float:
        result = ps.train(use, training, label=LABEL, hash=spec.hashed, missing="mean", shards=shards, workers=0)
        return float(log_loss(test[LABEL], result.predict_proba(test)))

    return Losses(
        spec,
        log_loss(test[LABEL], np.full(len(test), training[LABEL].mean())),
        peer,
        {shards: ours("sparse_logistic_regression", shards) for shards in SHARDS},
        {shards: ours("factorization_machine", shards) for shards in SHARDS},
    )


def summarize(logs: Sequence[Losses]) -> list[str]:
    """Return a table with a row for each goal. A difference is that of two log losses, so lower is better."""
    interacting = [
        each for each in logs if each.spec.has_interactions and each.spec.rows * each.spec.click_rate >= ENOUGH_CLICKS
    ]
    goals = [
        ("linear − constant, any shards", 0.01, [max(each.linear.values()) - each.constant for each in logs]),
        ("FM − constant, any shards", 0.01, [max(each.factors.values()) - each.constant for each in logs]),
        ("linear − Vowpal Wabbit", 0.005, [each.linear[4] - each.vowpal for each in logs]),
        ("linear, 32 shards against 4", 0.01, [abs(each.linear[32] - each.linear[4]) for each in logs]),
        ("FM, 32 shards against 4", 0.01, [abs(each.factors[32] - each.factors[4]) for each in logs]),
        (
            f"FM − linear, with interactions and {ENOUGH_CLICKS:,} clicks",
            0.0,
            [each.factors[4] - each.linear[4] for each in interacting],
        ),
    ]
    body = []
    for name, limit, differences in goals:
        if differences:
            met = f"{sum(each <= limit for each in differences)} of {len(differences)}"
            body.append([name, f"{median(differences):.4f}", f"{max(differences):.4f}", f"{limit:g}", met])
    return table(["difference in log loss", "median", "worst", "goal", "logs that meet it"], body)


def run(seeds: Iterable[int]) -> list[str]:
    """Score the log of each seed, and return the lines of the summary."""
    logs = []
    for seed in seeds:
        logs.append(score(random_spec(seed)))
        print(logs[-1], file=sys.stderr, flush=True)
    return summarize(logs)
