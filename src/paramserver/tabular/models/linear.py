"""Linear models in numpy, with analytic gradients; x may be dense or csr."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.model import Layer, Params
from paramserver.tabular.models.curvature import LOG_LOSS_CURVATURE, SOFTMAX_CURVATURE, input_curvature
from paramserver.tabular.models.losses import Loss, Penalty, binary_probabilities, cross_entropy, log_loss, softmax
from paramserver.tabular.models.option_checks import describe_classes
from paramserver.tabular.models.value_loss import LossOptions
from paramserver.wire.errors import ModelError

#: Number of values of dense x in a block, which stays in the cache between the score and the gradient.
BLOCK_VALUES = 1 << 18


class _LinearModel(Penalty, ABC):
    """A loss of the scores x · w + b, plus (l2 + alpha / rows) · ‖w‖²."""

    @abstractmethod
    def _loss_and_labels(self, params: Params, batch: Batch) -> tuple[Loss, NDArray[Any]]:
        """Return the loss of the scores, and the labels that it compares them with."""

    @abstractmethod
    def _curvature_of_score(self, params: Params) -> float:
        """Return the second derivative of an example's loss with respect to its score, while all weights are zero."""

    @abstractmethod
    def _max_curvature_of_score(self, batch: Batch) -> float:
        """Return the highest second derivative of an example's loss that is likely during training."""

    def loss_and_grad(self, params: Params, batch: Batch) -> tuple[float, Params]:
        """Return the loss and its gradient."""
        loss, labels = self._loss_and_labels(params, batch)
        x = batch.flat
        weights = batch.weights
        w = params["w"]
        b = params["b"]
        total = 0.0
        grad = {"w": np.zeros_like(w), "b": np.zeros_like(b)}
        # Sparse x is not split, because its gradient may be much larger than a block.
        rows = max(1, BLOCK_VALUES // x.shape[1]) if isinstance(x, np.ndarray) else batch.n
        for start in range(0, batch.n, rows):
            block = slice(start, start + rows)
            part = x if rows >= batch.n else x[block]
            scores = np.asarray(_product(part, w) + b)
            mean, delta = loss(scores, labels[block], None if weights is None else weights[block])
            share = len(delta) / batch.n
            delta *= share
            total += share * mean
            grad["w"] += _product(part.T, delta)
            grad["b"] += delta.sum(axis=0)
        return total + self._penalise(batch, w, grad["w"]), grad

    def dense_layers(self, params: Params, batch: Batch) -> list[Layer] | None:
        """Return the only layer; None if the loss has other terms."""
        if not self._has_only_layers():
            return None
        loss, labels = self._loss_and_labels(params, batch)
        return [Layer("w", "b", batch.flat, loss(_scores(params, batch), labels, None)[1])]

    def curvature(self, params: Params, batch: Batch) -> Params:
        """Return the second derivative of the loss with respect to each parameter."""
        x = batch.flat
        weights = batch.weights
        factor = self._curvature_of_score(params) / batch.n
        row_weights = np.ones(batch.n, batch.y.dtype) if weights is None else weights
        if isinstance(x, np.ndarray):
            squares = np.einsum("ij,ij,i->j", x, x, row_weights)
        else:
            squares = np.bincount(x.indices, np.square(x.data) * np.repeat(row_weights, np.diff(x.indptr)), x.shape[1])
        w_curvature = np.empty_like(params["w"])
        w_curvature.T[:] = factor * squares + 2 * self._strength(batch)
        return {"w": w_curvature, "b": np.full_like(params["b"], factor * float(row_weights.sum()))}

    def max_curvature(self, params: Params, batch: Batch) -> float:  # noqa: ARG002
        """Estimate the largest eigenvalue of the Hessian during training."""
        of_loss = self._max_curvature_of_score(batch) * input_curvature(batch.flat, batch.weights)
        return of_loss + 2 * self._strength(batch)


@np.errstate(invalid="ignore")
def _product(matrix: Any, other: NDArray[Any]) -> Any:
    """Return `matrix @ other` without numpy's warning about invalid values. A real NaN still shows in the result.

    For five float32 columns, the BLAS can raise that warning for a correct result, depending on unused stack memory.
    """
    return matrix @ other


def _scores(params: Params, batch: Batch) -> NDArray[Any]:
    return np.asarray(_product(batch.flat, params["w"]) + params["b"])


@dataclass(frozen=True)
class LinearRegression(LossOptions, _LinearModel):
    """A loss of x · w + b, by default the mean squared error, plus (l2 + alpha / rows) · ‖w‖².

    w (features,) starts at zero. b (1,) is initialised from the labels of the first batch, so that labels far from zero
    do not move weights that only the penalty constrains.
    """

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:  # noqa: ARG002
        """Return weights of zero, and an intercept that suits the labels."""
        dtype = batch.x.dtype
        return {"w": np.zeros(batch.flat.shape[1], dtype), "b": np.full(1, self._first_intercept(batch), dtype)}

    def _loss_and_labels(self, params: Params, batch: Batch) -> tuple[Loss, NDArray[Any]]:  # noqa: ARG002
        return self._value_loss, batch.standardized().y

    def _curvature_of_score(self, params: Params) -> float:
        return float(np.exp(params["b"][0])) if self.loss == "poisson" else 2.0

    def classifies(self, batch: Batch) -> bool:  # noqa: ARG002
        """Return False: even integer labels are treated as values."""
        return False

    def predict(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return the values for x · w + b, shape (n,)."""
        return self._values(_scores(params, batch), batch)


@dataclass(frozen=True)
class LogisticRegression(_LinearModel):
    """Mean log loss of the classes, plus (l2 + alpha / rows) · ‖w‖². Parameters start at zero.

    With two classes, the parameters are w (features,) and b (1,), and x · w + b > 0 predicts the second class. With
    more, they are w (features, classes) and b (classes,), and softmax(x · w + b) gives the probabilities.
    """

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:  # noqa: ARG002
        """Return zeros: the loss is convex.

        Raises:
            ModelError: if the labels are not classes.
        """
        if not batch.classes:
            raise ModelError(
                f"logistic_regression needs classes as labels; found {describe_classes(batch)}: use linear_regression "
                "to predict values"
            )
        outputs = (batch.classes,) if batch.classes > 2 else ()
        dtype = batch.y.dtype
        return {"w": np.zeros((batch.flat.shape[1], *outputs), dtype), "b": np.zeros(outputs or 1, dtype)}

    def _loss_and_labels(self, params: Params, batch: Batch) -> tuple[Loss, NDArray[Any]]:
        return cross_entropy if params["w"].ndim == 2 else log_loss, batch.labels

    def _curvature_of_score(self, params: Params) -> float:
        # All classes are equally likely.
        share = 1 / max(2, params["b"].size)
        return share * (1 - share)

    def _max_curvature_of_score(self, batch: Batch) -> float:
        return SOFTMAX_CURVATURE if batch.classes > 2 else LOG_LOSS_CURVATURE

    def classifies(self, batch: Batch) -> bool:  # noqa: ARG002
        """Return True."""
        return True

    def predict(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return class numbers, shape (n,)."""
        scores = _scores(params, batch)
        return np.asarray(np.argmax(scores, axis=1) if scores.ndim == 2 else scores > 0, dtype=np.int64)

    def predict_proba(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return the probability of each class, shape (n, classes)."""
        scores = _scores(params, batch)
        return softmax(scores) if scores.ndim == 2 else binary_probabilities(scores)
