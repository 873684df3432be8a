"""The sums behind the scores of predictions. Example weights work like `sample_weight` in scikit-learn."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.statistics.score_sums import area_under_curve, scores_from


class Ranking(NamedTuple):
    """The rows behind the area under the curve. All arrays have shape (n,)."""

    #: The predicted probability of class 1.
    probabilities: NDArray[Any]
    is_positive: NDArray[np.bool_]
    weights: NDArray[np.float64]

    def add_weights(self, ranks: NDArray[Any], positives: NDArray[np.float64], negatives: NDArray[np.float64]) -> None:
        """Add the weight of each row to the array of its class, at its rank."""
        np.add.at(positives, ranks, self.weights * self.is_positive)
        np.add.at(negatives, ranks, self.weights * ~self.is_positive)


def exact_auc(rankings: Sequence[Ranking]) -> float | None:
    """Return the area under the curve of all these rows; None unless they have both classes."""
    if not rankings:
        return None
    distinct = np.unique(np.concatenate([ranking.probabilities for ranking in rankings]))
    positives = np.zeros(len(distinct))
    negatives = np.zeros(len(distinct))
    for ranking in rankings:
        # Searching in ascending order is several times as fast.
        ascending, indices = np.unique(ranking.probabilities, return_inverse=True)
        ranking.add_weights(np.searchsorted(distinct, ascending)[indices], positives, negatives)
    return area_under_curve(positives, negatives)


class Scores(Mapping[str, float]):
    """The scores of one batch by name. `ScoreTotal` adds up those of several batches.

    Args:
        custom: the scores that the model has computed itself. They cannot be added up.
        sums: the sums behind the other scores, without the loss and the histograms.
        ranking: the rows behind the area under the curve.
    """

    def __init__(
        self, custom: Mapping[str, float], sums: pb.ScoreSums | None = None, ranking: Ranking | None = None
    ) -> None:
        self.custom = dict(custom)
        self.ranking = ranking
        self._sums = sums or pb.ScoreSums()

    @cached_property
    def _values(self) -> dict[str, float]:
        auc = None if self.ranking is None else exact_auc([self.ranking])
        return scores_from(self._sums, auc)[1] | self.custom

    def __getitem__(self, name: str) -> float:
        return self._values[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __bool__(self) -> bool:
        # Unlike `len`, this does not sort the rows for the area under the curve.
        return bool(self.custom or self._sums.weight)

    def __or__(self, other: Scores) -> Scores:
        sums = pb.ScoreSums()
        sums.MergeFrom(self._sums)
        sums.MergeFrom(other._sums)
        return Scores(self.custom | other.custom, sums, other.ranking or self.ranking)

    def sums_with_loss(self, loss: float, batch: Batch) -> pb.ScoreSums:
        """Return the sums for these scores of a batch and for its mean loss, without the histograms."""
        weight = float(_weights(batch).sum())
        sums = pb.ScoreSums(weight=weight, denominator=weight, left_out=[*self.custom])
        sums.MergeFrom(self._sums)
        # Use 0 if no target counts, because the mean loss is NaN in that case.
        sums.loss = loss * sums.denominator if sums.denominator else 0.0
        return sums


def with_denominator(denominator: float) -> Scores:
    """Return no scores, but record that the mean loss divides by this number instead of the number of rows."""
    return Scores({}, pb.ScoreSums(denominator=denominator))


def accuracy(predicted: NDArray[Any], batch: Batch) -> Scores:
    """Return the accuracy of integer predictions, and the balanced accuracy, which is the mean over classes.

    The latter shows whether a rare class is recognised. A label that training never saw counts as wrong.
    """
    numbers = batch.whole_labels.ravel()
    # Repeat each example's weight once per label, since an example may have several labels.
    weights = np.repeat(_weights(batch), numbers.size // batch.n)
    classes, class_indices = np.unique(numbers, return_inverse=True)
    sums = pb.ScoreSums(
        weight=_weights(batch).sum(),
        class_weights=nonzero_dict(classes, np.bincount(class_indices, weights)),
        correct=nonzero_dict(classes, np.bincount(class_indices, weights * (predicted.ravel() == numbers))),
    )
    return Scores({}, sums)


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
    return scores | Scores({}, ranking=Ranking(probabilities[:, 1].copy(), numbers == 1, weights))


def regression(predicted: NDArray[Any], batch: Batch) -> Scores:
    """Return rmse, the root of the mean squared error, and r2 unless all labels are equal. Several labels per
    example are scored together."""
    y = batch.y.astype(np.float64)
    weights = _weights(batch)
    squared = float(np.mean(np.average(np.square(predicted - y), axis=0, weights=weights)))
    # Subtract the first label, so that identical labels have a variance of exactly 0.
    offset = np.average(y - y[0], axis=0, weights=weights)
    variances = np.ravel(np.average(np.square(y - y[0] - offset), axis=0, weights=weights))
    total = weights.sum()
    sums = pb.ScoreSums(
        weight=total,
        totals={"squared_error": total * squared},
        label_means=np.ravel(y[0] + offset),
        label_m2=total * variances,
    )
    return Scores({}, sums)


def poisson_deviance(predicted: NDArray[Any], batch: Batch) -> Scores:
    """Return the mean Poisson deviance of predictions above 0."""
    y = batch.y.astype(np.float64)
    means = np.maximum(predicted.astype(np.float64), np.finfo(np.float32).tiny)
    return _mean("poisson_deviance", 2 * (y * np.log(np.where(y > 0, y, 1) / means) - y + means), _weights(batch))


def _mean(name: str, values: NDArray[np.float64], weights: NDArray[np.float64]) -> Scores:
    total = float((values * weights).sum())
    return Scores({}, pb.ScoreSums(weight=weights.sum(), totals={name: total}))


def nonzero_dict(keys: NDArray[np.int64], values: NDArray[Any]) -> dict[int, float]:
    """Return a histogram as `ScoreSums` holds it."""
    return {key: value for key, value in zip(keys.tolist(), values.tolist(), strict=True) if value}


def _weights(batch: Batch) -> NDArray[np.float64]:
    """Return the unnormalised weights, so that weights from different batches can be added."""
    if batch.row_weights is None or batch.weights is None:
        return np.broadcast_to(1.0, batch.n)
    return batch.weights.astype(np.float64) * batch.row_weights.unit
