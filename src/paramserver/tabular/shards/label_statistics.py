"""Statistics of the labels: their scaling for `data.standardize_label`, and the weights of `data.class_weight`."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.tabular.selection import label_blocks
from paramserver.tabular.shards.feature_moments import moments
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import DataSection
from paramserver.wire.statistics.labels import label_text, labels_of

#: How a job file may write the labels of a boolean column.
_BOOLEANS = {"false": "0", "true": "1"}


def add_label_moments(stats: pb.ShardStats, y: NDArray[Any], weights: NDArray[Any] | None) -> None:
    """Add the mean and the variance of numeric labels, shape (n,), to the statistics of their shard.

    Raises:
        DataError: if the labels are too large to have a finite variance.
    """
    try:
        total = moments(y[:, None], weights)
    except DataError:
        raise DataError(f"the label has values up to {np.abs(y).max():g}, which is too large: scale it down") from None
    count = float(np.sum(total.count))
    stats.label_mean = float(total.mean[0])
    stats.label_variance = float(total.m2[0]) / count if count else 0.0


def label_scaling(stats: pb.DatasetStats) -> tuple[float, float] | None:
    """Return the mean and the deviation by which labels are standardised; None if they are not."""
    return (stats.label_mean, stats.label_deviation) if stats.label_deviation else None


def class_sizes(y: NDArray[Any], weights: NDArray[Any] | None, names: Sequence[str] | None) -> list[pb.ClassSize]:
    """Return the size of each class in labels of shape (n,). With `names`, the labels are indices into it."""
    sizes = defaultdict[float, float](float)
    for rows in label_blocks(len(y)):
        labels, class_indices = np.unique(y[rows], return_inverse=True)
        block_sizes = np.bincount(class_indices, None if weights is None else weights[rows])
        for label, size in zip(labels.tolist(), block_sizes.tolist(), strict=True):
            sizes[label] += size
    return [
        pb.ClassSize(label=label_text(label) if names is None else names[int(label)], weight=size)
        for label, size in sorted(sizes.items())
    ]


def examples_per_weight(stats: pb.DatasetStats, factors: NDArray[np.float64] | None, weight_sum: float) -> float:
    """Return `RowWeights.examples`. `factors` and `weight_sum` are the result of `class_factors`, if the job has any.

    Unequal weights carry less evidence than equal ones. This is the effective sample size, (Σw)² / Σw², as a share of
    the rows (Kish, "Survey Sampling", 1965). With class factors, a row of the heaviest class counts once.
    """
    share = 1.0
    if 0 < stats.squared_weight < math.inf:
        share = stats.weight / stats.squared_weight * stats.weight / stats.rows
    if factors is not None and weight_sum:
        share *= weight_sum / (stats.weight or stats.rows) / float(factors.max())
    return share or 1.0


def class_factors(data: DataSection, stats: pb.DatasetStats) -> tuple[NDArray[np.float64], float]:
    """Return the factor for the weights of each class, shape (classes,), and the sum of all weights with them.

    With "balanced", all classes get the same total weight and the sum stays the same, as in scikit-learn.

    Raises:
        DataError: if the labels are not classes, or `data.class_weight` names a label that does not occur.
    """
    if not stats.classes or not stats.class_sizes:
        raise DataError(
            "class_weight needs one class as the label of each row, but the labels are values: leave it out, or give "
            "weights of the rows"
        )
    labels = [*stats.names] or [*map(str, labels_of(stats))]
    by_label = {each.label: each.weight for each in stats.class_sizes}
    sizes = np.array([by_label.get(label, 0.0) for label in labels])
    if isinstance(data.class_weight, dict):
        factor_by_label = data.class_weight
        if stats.label_type == "bool":
            factor_by_label = {_BOOLEANS.get(label.lower(), label): factor for label, factor in factor_by_label.items()}
        if unknown := sorted(factor_by_label.keys() - {*labels}):
            more = ", …" if len(labels) > 10 else ""
            raise DataError(
                f"class_weight names the label {unknown[0]!r}, but the classes are {', '.join(map(repr, labels[:10]))}"
                f"{more}: correct it, or leave it out"
            )
        factors = np.array([factor_by_label.get(label, 1.0) for label in labels])
    else:
        factors = sizes.sum() / max(1, np.count_nonzero(sizes)) / np.where(sizes == 0, 1, sizes)
    return factors, float(np.add.reduce(factors * sizes))
