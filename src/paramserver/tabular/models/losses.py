"""Losses that several models share, each with its gradient."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Self, TypeAlias

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.tabular.models.option_checks import check_not_negative

#: Number of examples in a block, small enough to fit in the cache.
_BLOCK_ROWS = 1 << 14
#: Number of factors that share one logarithm. Each is at most 2, so their product cannot overflow.
_FACTORS_PER_LOG = 256
#: A mean up to this value is recomputed precisely, see `_sum_of_log1p`.
_RECOMPUTE_THRESHOLD = 1e-4

#: Maps the scores, labels and weights of examples to their mean loss and its gradient with respect to the scores.
Loss: TypeAlias = Callable[[NDArray[Any], NDArray[Any], NDArray[Any] | None], tuple[float, NDArray[Any]]]


def cross_entropy(
    scores: NDArray[Any], labels: NDArray[np.int64], weights: NDArray[Any] | None = None
) -> tuple[float, NDArray[Any]]:
    """Return the mean of −log softmax(scores)[label], and its gradient with respect to the scores.

    Args:
        scores: Floats, shape (n, classes); overwritten with the gradient.
        labels: Class numbers, shape (n,).
        weights: The weight of each example, shape (n,); None: all are 1.
    """
    rows = np.arange(len(labels))
    scores -= np.maximum.reduce(scores, axis=1, keepdims=True)
    chosen = scores[rows, labels]
    np.exp(scores, out=scores)
    total = np.add.reduce(scores, axis=1)
    losses = np.log(total) - chosen
    scores /= total[:, None]
    scores[rows, labels] -= 1
    if weights is not None:
        losses *= weights
        scores *= weights[:, None]
    scores /= len(labels)
    return float(np.add.reduce(losses, dtype=np.float64)) / len(labels), scores


def softmax(scores: NDArray[Any]) -> NDArray[Any]:
    """Return the probability of each class from scores, shape (n, classes)."""
    exponents = np.exp(scores - scores.max(axis=1, keepdims=True))
    return np.asarray(exponents / exponents.sum(axis=1, keepdims=True))


def binary_probabilities(scores: NDArray[Any]) -> NDArray[Any]:
    """Return the probabilities of class 0 and 1, shape (n, 2), from the logits of class 1, shape (n,)."""
    return softmax(np.column_stack([np.zeros_like(scores), scores]))


class Penalised:
    """A model with the option `l2` or `alpha`."""

    def without_penalties(self) -> Self:
        """Return a copy whose loss has no penalties, which say nothing about the predictions."""
        bare = copy.copy(self)
        vars(bare).update(dict.fromkeys({"l2", "alpha"} & vars(self).keys(), 0.0))
        return bare


@dataclass(frozen=True, kw_only=True)
class Penalty(Penalised):
    """The options of a model that keep its weights small."""

    #: The penalty on the mean loss, λ in λ · ‖w‖².
    l2: float = 0.0
    #: The penalty on the sum of the losses of all rows, as in scikit-learn's Ridge: λ is `alpha` / rows.
    alpha: float = 0.0

    def __post_init__(self) -> None:
        check_not_negative("l2", self.l2)
        check_not_negative("alpha", self.alpha)

    def _has_only_layers(self) -> bool:
        """Return whether the layers make up the whole gradient. A user's subclass may change the loss."""
        is_built_in = type(self).__module__.startswith("paramserver.")
        return is_built_in and not (self.l2 or self.alpha)

    def _strength(self, batch: Batch) -> float:
        """Return λ."""
        return self.l2 + self.alpha / (batch.total or batch.n)

    def _penalise(self, batch: Batch, w: NDArray[Any], grad: NDArray[Any]) -> float:
        """Return λ · ‖w‖² and add its gradient, 2 · λ · w, to `grad` in place."""
        strength = self._strength(batch)
        if not strength:
            return 0.0
        grad += 2 * strength * w
        return strength * float(np.sum(np.square(w), dtype=np.float64))


def log_loss(
    scores: NDArray[Any], labels: NDArray[np.int64], weights: NDArray[Any] | None = None
) -> tuple[float, NDArray[Any]]:
    """Return the mean log loss of scores, shape (n,), for class numbers 0 and 1, and the gradient of this loss."""
    total = 0.0
    slopes = np.empty_like(scores)
    for start in range(0, len(scores), _BLOCK_ROWS):
        block = slice(start, start + _BLOCK_ROWS)
        # 1 for class 0 and −1 for class 1, so that `signed` is above 0 for a wrong prediction.
        sign = 1 - 2 * (labels[block] > 0).astype(scores.dtype)
        signed = sign * scores[block]
        # The loss log(1 + e^signed) and its slope, without an e^x that could overflow.
        tail = np.exp(-np.abs(signed))
        slope = np.maximum(tail, signed > 0)
        slope /= 1 + tail
        slope *= sign
        np.maximum(signed, 0, out=signed)
        if weights is None:
            total += _sum_of_log1p(tail) + float(np.add.reduce(signed, dtype=np.float64))
        else:
            signed += np.log1p(tail)
            total += float(np.dot(signed, weights[block]))
            slope *= weights[block]
        slopes[block] = slope
    slopes /= len(scores)
    return total / len(scores), slopes


def _sum_of_log1p(values: NDArray[Any]) -> float:
    """Return the sum of log(1 + x) over numbers from 0 to 1, with one logarithm for many of them."""
    rest = len(values) % _FACTORS_PER_LOG
    products = np.multiply.reduce((1 + values[rest:]).reshape(_FACTORS_PER_LOG, -1).astype(np.float64), axis=0)
    total = float(np.add.reduce(np.log(products)) + np.add.reduce(np.log1p(values[:rest]), dtype=np.float64))
    # Fall back to `log1p` for tiny x, where 1 + x loses most of its precision.
    return (
        total
        if total > _RECOMPUTE_THRESHOLD * len(values)
        else float(np.add.reduce(np.log1p(values), dtype=np.float64))
    )


def squared_loss(
    scores: NDArray[Any], y: NDArray[Any], weights: NDArray[Any] | None = None
) -> tuple[float, NDArray[Any]]:
    """Return the mean squared error of scores, shape (n,), and its gradient with respect to the scores."""
    residual = scores - y
    weighted = residual if weights is None else residual * weights
    return float(np.mean(residual * weighted, dtype=np.float64)), weighted * (2 / len(scores))
