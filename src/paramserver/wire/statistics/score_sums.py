"""Computes the scores of all sites from the sums that each of them sends, see `ScoreSums` in the protocol.

`models.scores` computes the same scores from rows, and makes the sums.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from paramserver.v1 import paramserver_pb2 as pb

#: The histograms for the area under the curve have this many bins for each unit of asinh(log odds). So a bin is 0.002
#: wide at even odds, and confident predictions are still told apart.
BINS_PER_UNIT = 512
LAST_BIN = 4096


def bins_of(probabilities: NDArray[np.float64]) -> NDArray[np.int64]:
    """Return the bin of each probability of class 1, shape (n,). A higher probability never has a lower bin."""
    with np.errstate(all="ignore"):
        places = BINS_PER_UNIT * np.arcsinh(np.log(probabilities) - np.log1p(-probabilities))
    return np.asarray(np.rint(np.clip(np.nan_to_num(places), -LAST_BIN, LAST_BIN)), np.int64)


def area_under_curve(positives: NDArray[np.float64], negatives: NDArray[np.float64]) -> float:
    """Return how often a positive is ranked above a negative, given their weights by ascending rank."""
    # A pair with the same rank counts half.
    below = np.cumsum(negatives) - negatives / 2
    return float((positives * below).sum() / (positives.sum() * negatives.sum()))


@np.errstate(all="ignore")
def combined_scores(sites: Sequence[pb.ScoreSums]) -> tuple[float, dict[str, float]]:
    """Return the mean loss and the other scores over all sites' rows. Rounding depends on the order of `sites`."""
    weight = np.sum([site.weight for site in sites])
    scores = dict[str, float]()
    means = {
        name: float(np.sum([site.totals[name] for site in sites]) / weight)
        for name in ("log_loss", "squared_error", "poisson_deviance")
        if all(name in site.totals for site in sites)
    }
    if all(site.class_weights for site in sites):
        sizes, correct = _add_histograms([site.class_weights for site in sites], [site.correct for site in sites])
        scores["accuracy"] = float(correct.sum() / sizes.sum())
        scores["balanced_accuracy"] = float(np.mean(correct / sizes))
    if (squared := means.pop("squared_error", None)) is not None:
        scores["rmse"] = float(np.sqrt(squared))
        if variance := _label_variance(sites):
            scores["r2"] = 1 - squared / variance
    scores |= means
    positives, negatives = _add_histograms([site.positives for site in sites], [site.negatives for site in sites])
    if positives.any() and negatives.any():
        scores["auc"] = area_under_curve(positives, negatives)
    loss = np.sum([site.loss for site in sites]) / np.sum([site.denominator for site in sites])
    # Omit built-in scores whose name the model uses for a custom score.
    custom_scores = {name for site in sites for name in site.left_out}
    return float(loss), {name: value for name, value in scores.items() if name not in custom_scores}


def _add_histograms(*histograms: Sequence[Mapping[int, float]]) -> list[NDArray[np.float64]]:
    """Add each kind of histogram over the sites. The results have the same keys, in ascending order."""
    keys = sorted({key for kind in histograms for site in kind for key in site})
    return [np.sum([[site.get(key, 0.0) for key in keys] for site in kind], axis=0) for kind in histograms]


def _label_variance(sites: Sequence[pb.ScoreSums]) -> float:
    """Return the variance of all labels, averaged over their columns; 0 if they are equal, or the sites disagree."""
    if len({len(each) for site in sites for each in (site.label_means, site.label_m2)}) > 1:
        return 0.0
    weights = np.array([[site.weight] for site in sites])
    # Relative to the first site, so that equal labels have a variance of exactly 0.
    means = np.array([site.label_means for site in sites]) - np.array(sites[0].label_means)
    between = weights * np.square(means - (weights * means).sum(axis=0) / weights.sum())
    m2 = (np.array([site.label_m2 for site in sites]) + between).sum(axis=0)
    return float(m2.sum() / max(1, m2.size) / weights.sum())
