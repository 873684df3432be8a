"""Scores of predictions. Example weights work like `sample_weight` in scikit-learn."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch


def accuracy(predicted: NDArray[Any], batch: Batch) -> dict[str, float]:
    """Return the accuracy of integer predictions, and the balanced accuracy, which is the mean over classes.

    The latter shows whether a rare class is recognised. A label that training never saw counts as wrong.
    """
    numbers = batch.whole_labels
    # An example may have several labels.
    weights = np.repeat(_weights(batch), numbers.size // batch.n)
    is_right = (predicted == numbers).ravel()
    _, places = np.unique(numbers.ravel(), return_inverse=True)
    shares = np.bincount(places, weights * is_right) / np.bincount(places, weights)
    return {"accuracy": float(np.average(is_right, weights=weights)), "balanced_accuracy": float(np.mean(shares))}


def probabilistic(probabilities: NDArray[Any], batch: Batch) -> dict[str, float]:
    """Return the log loss of class probabilities, shape (n, classes), and for two classes the area under the ROC curve
    (auc): how often an example of class 1 is ranked above one of class 0."""
    numbers, weights = batch.whole_labels, _weights(batch)
    is_known = (numbers >= 0) & (numbers < probabilities.shape[1])
    chosen = probabilities[np.arange(len(numbers)), np.where(is_known, numbers, 0)]
    of_label = np.where(is_known, chosen, 0).astype(np.float64)
    # A label that training never saw has probability 0, and its infinite loss would swamp all others.
    losses = -np.log(np.maximum(of_label, np.finfo(np.float32).tiny))
    scores = {"log_loss": float(np.average(losses, weights=weights))}
    is_one = numbers == 1
    if probabilities.shape[1] == 2 and 0 < is_one.sum() < len(is_one):
        _, places = np.unique(probabilities[:, 1], return_inverse=True)
        ones, others = np.bincount(places, weights * is_one), np.bincount(places, weights * ~is_one)
        # A pair with equal probabilities counts half.
        below = np.cumsum(others) - others / 2
        scores["auc"] = float((ones * below).sum() / (ones.sum() * others.sum()))
    return scores


def regression(predicted: NDArray[Any], batch: Batch) -> dict[str, float]:
    """Return rmse, the root of the mean squared error, and r2 unless all labels are equal. Several labels per
    example are scored together."""
    y, weights = batch.y.astype(np.float64), _weights(batch)
    squared = float(np.mean(np.average(np.square(predicted - y), axis=0, weights=weights)))
    scores = {"rmse": squared**0.5}
    # The variance of equal labels can differ from 0 in the last digits.
    if (y != y[0]).any():
        mean = np.average(y, axis=0, weights=weights)
        scores["r2"] = 1 - squared / float(np.mean(np.average(np.square(y - mean), axis=0, weights=weights)))
    return scores


def poisson_deviance(predicted: NDArray[Any], batch: Batch) -> dict[str, float]:
    """Return the mean Poisson deviance of predictions above 0."""
    y, means = batch.y.astype(np.float64), np.maximum(predicted.astype(np.float64), np.finfo(np.float32).tiny)
    losses = 2 * (y * np.log(np.where(y > 0, y, 1) / means) - y + means)
    return {"poisson_deviance": float(np.average(losses, weights=_weights(batch)))}


def _weights(batch: Batch) -> NDArray[np.float64]:
    return np.ones(batch.n) if batch.weights is None else batch.weights.astype(np.float64)
