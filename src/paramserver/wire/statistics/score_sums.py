"""Adds the sums of blocks, shards or sites, and computes the scores from them; see `ScoreSums` in the protocol.

`models.scores` makes the sums from rows.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping, Sequence

import numpy as np
from numpy.typing import NDArray

from paramserver.v1 import paramserver_pb2 as pb

#: The histograms for the area under the curve have this many bins for each unit of asinh(log odds). So a bin is 0.002
#: wide at even odds, and confident predictions are still told apart.
BINS_PER_UNIT = 512
LAST_BIN = 4096
#: The user is warned if the histograms may change the area under the curve by more than this.
TOLERATED_AUC_ERROR = 0.005
INEXACT_AUC_WARNING = (
    f"at least once, auc may have been off by more than {TOLERATED_AUC_ERROR}: the predictions were so close together "
    "that the histograms could not tell them apart"
)

_TOTALS = ("log_loss", "squared_error", "poisson_deviance")


def bins_of(probabilities: NDArray[np.float64]) -> NDArray[np.int64]:
    """Return the bin of each probability of class 1, shape (n,). A higher probability never has a lower bin."""
    with np.errstate(all="ignore"):
        places = BINS_PER_UNIT * np.arcsinh(np.log(probabilities) - np.log1p(-probabilities))
    return np.asarray(np.rint(np.clip(np.nan_to_num(places), -LAST_BIN, LAST_BIN)), np.int64)


def area_under_curve(positives: NDArray[np.float64], negatives: NDArray[np.float64]) -> float | None:
    """Return how often a positive is ranked above a negative, given their weights by ascending rank.

    Return None unless there are both.
    """
    if not positives.any() or not negatives.any():
        return None
    # A pair with the same rank counts half.
    ties = (positives * negatives).sum()
    # Round as for the pairs below, so that a perfect ranking gives exactly 1.
    all_negatives = np.cumsum(negatives)[-1]
    all_pairs = (positives * all_negatives).sum()
    pairs = np.cumsum(negatives)
    pairs *= positives
    return float((pairs.sum() - ties / 2) / all_pairs)


@np.errstate(all="ignore")
def add_sums(parts: Sequence[pb.ScoreSums]) -> pb.ScoreSums:
    """Return the sums over the rows of all parts. Rounding depends on their order.

    Parts in which no row counts are skipped. A score that one of the others lacks is left out.
    """
    total = pb.ScoreSums(left_out=sorted({name for part in parts for name in part.left_out}))
    parts = [part for part in parts if part.denominator or part.totals or part.class_weights]
    if not parts:
        return total
    for part in parts:
        total.weight += part.weight
        total.loss += part.loss
        total.denominator += part.denominator
        total.auc_error = max(total.auc_error, part.auc_error)
        _add_histogram(total.positives, part.positives)
        _add_histogram(total.negatives, part.negatives)
    for name in (*_TOTALS, "y_log_y", "constant_loss"):
        if all(name in part.totals for part in parts):
            total.totals[name] = np.sum([part.totals[name] for part in parts])
    if all(part.class_weights for part in parts):
        for part in parts:
            _add_histogram(total.class_weights, part.class_weights)
            _add_histogram(total.correct, part.correct)
    _set_label_moments(total, parts)
    return total


@np.errstate(all="ignore")
def scores_from(sums: pb.ScoreSums, auc: float | None) -> tuple[float, dict[str, float]]:
    """Return the mean loss and the other scores, which include `auc` unless it is None."""
    weight = np.float64(sums.weight)
    scores = dict[str, float]()
    means = {name: float(sums.totals[name] / weight) for name in _TOTALS if name in sums.totals}
    if sums.class_weights:
        sizes, correct = _aligned(sums.class_weights, sums.correct)
        scores["accuracy"] = float(correct.sum() / sizes.sum())
        scores["balanced_accuracy"] = float(np.mean(correct / sizes))
    if (squared := means.pop("squared_error", None)) is not None:
        scores["rmse"] = float(np.sqrt(squared))
        if any(sums.label_m2):
            variance = np.mean(sums.label_m2) / weight
            scores["r2"] = float(1 - squared / variance)
    scores |= means
    if "log_loss" in means and (constant := _entropy(sums.class_weights)):
        scores["d2"] = 1 - means["log_loss"] / constant
    if auc is not None:
        scores["auc"] = auc
    loss = sums.loss / np.float64(sums.denominator)
    # Omit built-in scores whose name the model uses for a custom score.
    return float(loss), {name: value for name, value in scores.items() if name not in sums.left_out}


@np.errstate(all="ignore")
def combined_scores(parts: Sequence[pb.ScoreSums]) -> tuple[float, dict[str, float]]:
    """Return the mean loss and the other scores over the rows of all parts, with the auc of their histograms."""
    total = add_sums(parts)
    return scores_from(total, area_under_curve(*_aligned(total.positives, total.negatives)))


@np.errstate(all="ignore")
def auc_error(parts: Sequence[pb.ScoreSums]) -> float:
    """Estimate how far the auc of `combined_scores` is from the exact one."""
    if measured := [part.auc_error for part in parts if part.positives and part.negatives]:
        return max(measured)
    # No part has both classes, so none could measure its error. Each pair within a bin is off by a half at most.
    total = add_sums(parts)
    positives, negatives = _aligned(total.positives, total.negatives)
    return float(np.nan_to_num((positives * negatives).sum() / (2 * positives.sum() * negatives.sum())))


@np.errstate(all="ignore")
def constant_loss(sums: pb.ScoreSums) -> float:
    """Return the mean loss of a constant prediction from sums over the training labels; 0 or NaN if it is unknown."""
    weight = np.float64(sums.weight)
    if "constant_loss" in sums.totals:
        return float(sums.totals["constant_loss"] / weight)
    if not sums.label_means:
        return _entropy(sums.class_weights)
    if "y_log_y" in sums.totals:
        # Half the Poisson deviance of the mean.
        return float(sums.totals["y_log_y"] / weight - sums.label_means[0] * np.log(sums.label_means[0]))
    return float(sums.label_m2[0] / weight)


def _entropy(class_weights: Mapping[int, float]) -> float:
    """Return the log loss of always predicting the share of each class; 0 unless there are several classes."""
    [sizes] = _aligned(class_weights)
    shares = sizes[sizes > 0] / sizes.sum()
    return float(-np.sum(shares * np.log(shares)))


def _add_histogram(total: MutableMapping[int, float], part: Mapping[int, float]) -> None:
    for key, weight in part.items():
        total[key] = total.get(key, 0.0) + weight


def _aligned(*histograms: Mapping[int, float]) -> list[NDArray[np.float64]]:
    """Return the histograms as arrays over the same keys, in ascending order."""
    keys = sorted({key for histogram in histograms for key in histogram})
    return [np.array([histogram.get(key, 0.0) for key in keys]) for histogram in histograms]


def _set_label_moments(total: pb.ScoreSums, parts: Sequence[pb.ScoreSums]) -> None:
    """Set the means and the squared deviations of all labels, unless the parts disagree on the number of columns."""
    if len({len(each) for part in parts for each in (part.label_means, part.label_m2)}) > 1:
        return
    weights = np.array([[part.weight] for part in parts])
    # Relative to the first part, so that equal labels have a variance of exactly 0.
    first = np.array(parts[0].label_means)
    means = np.array([part.label_means for part in parts]) - first
    offset = (weights * means).sum(axis=0) / weights.sum()
    between = weights * np.square(means - offset)
    total.label_means.extend(first + offset)
    total.label_m2.extend((np.array([part.label_m2 for part in parts]) + between).sum(axis=0))
