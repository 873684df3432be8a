"""Scores of predictions. Example weights work like `sample_weight` in scikit-learn."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.statistics.score_sums import area_under_curve, bins_of


class Scores(dict[str, float]):
    """Scores by name, together with the sums behind them. Sites send only these sums.

    Args:
        values: the scores.
        sums: returns these sums, and is called only at a site. Without it, the scores cannot be combined.
    """

    def __init__(self, values: Mapping[str, float], sums: Callable[[], pb.ScoreSums] | None = None) -> None:
        super().__init__(values)
        self._parts = [sums or (lambda: pb.ScoreSums(left_out=[*values]))]

    def __or__(self, other: Scores) -> Scores:  # type: ignore[override]
        both = Scores({**self, **other})
        both._parts = self._parts + other._parts
        return both

    def sums(self, loss: float, batch: Batch) -> pb.ScoreSums:
        """Return the sums for these scores of a batch, and for its mean loss."""
        weight = float(_weights(batch).sum())
        sums = pb.ScoreSums(weight=weight, denominator=weight)
        for part in self._parts:
            sums.MergeFrom(part())
        # Use 0 if no target counts, because the mean loss is NaN in that case.
        sums.loss = loss * sums.denominator if sums.denominator else 0.0
        return sums


def with_denominator(denominator: float) -> Scores:
    """Return no scores, but record that the mean loss divides by this number instead of the number of rows."""
    return Scores({}, lambda: pb.ScoreSums(denominator=denominator))


def accuracy(predicted: NDArray[Any], batch: Batch) -> Scores:
    """Return the accuracy of integer predictions, and the balanced accuracy, which is the mean over classes.

    The latter shows whether a rare class is recognised. A label that training never saw counts as wrong.
    """
    numbers = batch.whole_labels.ravel()
    # Repeat each example's weight once per label, since an example may have several labels.
    weights = np.repeat(_weights(batch), numbers.size // batch.n)
    classes, (sizes, correct) = _sum_by_key(numbers, weights, weights * (predicted.ravel() == numbers))
    scores = {"accuracy": float(correct.sum() / sizes.sum()), "balanced_accuracy": float(np.mean(correct / sizes))}
    return Scores(
        scores,
        lambda: pb.ScoreSums(class_weights=_nonzero_dict(classes, sizes), correct=_nonzero_dict(classes, correct)),
    )


def probabilistic(probabilities: NDArray[Any], batch: Batch) -> Scores:
    """Return the log loss of class probabilities, shape (n, classes), and for two classes the area under the ROC curve
    (auc): how often an example of class 1 is ranked above one of class 0."""
    numbers = batch.whole_labels
    weights = _weights(batch)
    is_known = (numbers >= 0) & (numbers < probabilities.shape[1])
    chosen = probabilities[np.arange(len(numbers)), np.where(is_known, numbers, 0)]
    label_probability = np.where(is_known, chosen, 0).astype(np.float64)
    # Clamp the probabilities: an unseen label has probability 0, and its infinite loss would swamp all others.
    scores = _mean("log_loss", -np.log(np.maximum(label_probability, np.finfo(np.float32).tiny)), weights)
    if probabilities.shape[1] != 2:
        return scores
    is_one = numbers == 1
    by_class = weights * is_one, weights * ~is_one

    has_both = 0 < is_one.sum() < len(is_one)
    auc = {"auc": area_under_curve(*_sum_by_key(probabilities[:, 1], *by_class)[1])} if has_both else {}

    def histograms() -> pb.ScoreSums:
        bins, (positives, negatives) = _sum_by_key(bins_of(probabilities[:, 1].astype(np.float64)), *by_class)
        error = abs(area_under_curve(positives, negatives) - auc["auc"]) if auc else 0.0
        return pb.ScoreSums(
            positives=_nonzero_dict(bins, positives), negatives=_nonzero_dict(bins, negatives), auc_error=error
        )

    return scores | Scores(auc, histograms)


def regression(predicted: NDArray[Any], batch: Batch) -> Scores:
    """Return rmse, the root of the mean squared error, and r2 unless all labels are equal. Several labels per
    example are scored together."""
    y = batch.y.astype(np.float64)
    weights = _weights(batch)
    squared = float(np.mean(np.average(np.square(predicted - y), axis=0, weights=weights)))
    # Subtract the first label, so that identical labels have a variance of exactly 0.
    offset = np.average(y - y[0], axis=0, weights=weights)
    variances = np.ravel(np.average(np.square(y - y[0] - offset), axis=0, weights=weights))
    scores = {"rmse": squared**0.5} | ({"r2": 1 - squared / float(np.mean(variances))} if variances.any() else {})

    def sums() -> pb.ScoreSums:
        total = weights.sum()
        means = np.ravel(y[0] + offset)
        return pb.ScoreSums(totals={"squared_error": total * squared}, label_means=means, label_m2=total * variances)

    return Scores(scores, sums)


def poisson_deviance(predicted: NDArray[Any], batch: Batch) -> Scores:
    """Return the mean Poisson deviance of predictions above 0."""
    y = batch.y.astype(np.float64)
    means = np.maximum(predicted.astype(np.float64), np.finfo(np.float32).tiny)
    return _mean("poisson_deviance", 2 * (y * np.log(np.where(y > 0, y, 1) / means) - y + means), _weights(batch))


def _mean(name: str, values: NDArray[np.float64], weights: NDArray[np.float64]) -> Scores:
    total = float((values * weights).sum())
    return Scores({name: total / float(weights.sum())}, lambda: pb.ScoreSums(totals={name: total}))


def _sum_by_key(keys: NDArray[Any], *weights: NDArray[np.float64]) -> tuple[NDArray[Any], list[NDArray[Any]]]:
    """Return the distinct keys in ascending order, and the sums of each array of weights by key."""
    unique_keys, key_indices = np.unique(keys, return_inverse=True)
    return unique_keys, [np.bincount(key_indices, each) for each in weights]


def _nonzero_dict(keys: NDArray[np.int64], values: NDArray[np.float64]) -> dict[int, float]:
    return {key: value for key, value in zip(keys.tolist(), values.tolist(), strict=True) if value}


def _weights(batch: Batch) -> NDArray[np.float64]:
    """Return the unnormalised weights, so that weights from different sites can be added."""
    if batch.row_weights is None or batch.weights is None:
        return np.ones(batch.n)
    return batch.weights.astype(np.float64) * batch.row_weights.unit
