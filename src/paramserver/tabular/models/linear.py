"""Linear models in numpy, with analytic gradients; x may be dense or csr."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.model import Axes, Layer, Params
from paramserver.tabular.models.losses import (
    Loss,
    Penalty,
    cross_entropy,
    linear_curvature,
    log_loss,
    penalise,
    softmax,
    two_classes,
)
from paramserver.tabular.models.option_checks import check_count, describe_classes
from paramserver.tabular.models.value_loss import LossOptions
from paramserver.wire.errors import ModelError

#: Number of values of dense x in a block, which stays in the cache between the score and the gradient.
BLOCK_VALUES = 1 << 18


def _mean_loss(loss: Loss, params: Params, batch: Batch, labels: NDArray[Any]) -> tuple[float, Params]:
    """Return the mean loss of the scores x · w + b, and its gradient."""
    x, weights, w, b = batch.flat, batch.weights, params["w"], params["b"]
    total, grad = 0.0, {"w": np.zeros_like(w), "b": np.zeros_like(b)}
    # Sparse x is not split, because its gradient may be much larger than a block.
    rows = max(1, BLOCK_VALUES // x.shape[1]) if isinstance(x, np.ndarray) else batch.n
    for start in range(0, batch.n, rows):
        block = slice(start, start + rows)
        part = x if rows >= batch.n else x[block]
        mean, delta = loss(np.asarray(part @ w + b), labels[block], None if weights is None else weights[block])
        share = len(delta) / batch.n
        delta *= share
        total += share * mean
        grad["w"] += part.T @ delta
        grad["b"] += delta.sum(axis=0)
    return total, grad


def _scores(params: Params, batch: Batch) -> NDArray[Any]:
    return np.asarray(batch.flat @ params["w"] + params["b"])


@dataclass(frozen=True)
class LinearRegression(LossOptions):
    """A loss of x · w + b, by default the mean squared error, plus (l2 + alpha / rows) · ‖w‖².

    w (features,) starts at zero. b (1,) is initialised from the labels of the first batch, so that labels far from zero
    do not move weights that only the penalty constrains.
    """

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:  # noqa: ARG002
        """Return weights of zero, and an intercept that suits the labels."""
        dtype = batch.x.dtype
        return {"w": np.zeros(batch.flat.shape[1], dtype), "b": np.full(1, self._first_intercept(batch), dtype)}

    def loss_and_grad(self, params: Params, batch: Batch) -> tuple[float, Params]:
        """Return the loss of the standardised labels, and its gradient."""
        loss, grad = _mean_loss(self._value_loss, params, batch, batch.standardized().y)
        return loss + penalise(self, batch, params["w"], grad["w"]), grad

    def dense_layers(self, params: Params, batch: Batch) -> list[Layer] | None:
        """Return the only layer; None if the loss has other terms."""
        if not self._has_only_layers():
            return None
        return [Layer("w", "b", batch.flat, self._value_loss(_scores(params, batch), batch.standardized().y, None)[1])]

    def curvature(self, params: Params, batch: Batch) -> Params:
        """Return the second derivative of the loss with respect to each parameter."""
        of_score = float(np.exp(params["b"][0])) if self.loss == "poisson" else 2.0
        return linear_curvature(self, params, "w", batch, of_score)

    def axes(self, batch: Batch) -> Axes:  # noqa: ARG002
        """Return the axes: w has a number for each feature."""
        return {"w": ("features",)}

    def classifies(self, batch: Batch) -> bool:  # noqa: ARG002
        """Return False: even integer labels are treated as values."""
        return False

    def predict(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return the values for x · w + b, shape (n,)."""
        return self._values(_scores(params, batch), batch)


class _LinearClassifier(Penalty):
    """A classifier with a score for each class if w is a matrix, and one score for two classes if w is a vector."""

    def loss_and_grad(self, params: Params, batch: Batch) -> tuple[float, Params]:
        """Return the loss and its gradient."""
        loss, grad = _mean_loss(cross_entropy if params["w"].ndim == 2 else log_loss, params, batch, batch.labels)
        return loss + penalise(self, batch, params["w"], grad["w"], of_two=grad["b"].size == 2), grad

    def dense_layers(self, params: Params, batch: Batch) -> list[Layer] | None:
        """Return the only layer; None if the loss has other terms."""
        if not self._has_only_layers():
            return None
        loss = cross_entropy if params["w"].ndim == 2 else log_loss
        return [Layer("w", "b", batch.flat, loss(_scores(params, batch), batch.labels)[1])]

    def curvature(self, params: Params, batch: Batch) -> Params:
        """Return the second derivative of the loss for each parameter, assuming equally likely classes."""
        share = 1 / params["b"].size if params["w"].ndim == 2 else 0.5
        return linear_curvature(self, params, "w", batch, share * (1 - share))

    def axes(self, batch: Batch) -> Axes:  # noqa: ARG002
        """Return the axes: w has a number for each feature and class, and b for each class."""
        return {"w": ("features", "classes"), "b": ("classes",)}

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
        return softmax(scores) if scores.ndim == 2 else two_classes(scores)


@dataclass(frozen=True)
class SoftmaxRegression(_LinearClassifier):
    """Mean cross-entropy of softmax(x · w + b), plus (l2 + alpha / rows) · ‖w‖².

    w (features, classes) and b (classes,) start at zero.
    """

    #: Number of classes; 0 takes it from the data.
    classes: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        check_count("classes", self.classes, least=0)

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:  # noqa: ARG002
        """Return zeros: the loss is convex.

        Raises:
            ModelError: if the labels are not classes, or there are more classes than the option allows.
        """
        classes = self.classes or batch.classes
        if not 0 < batch.classes <= classes:
            allowed = f"up to {self.classes} classes" if self.classes else "whole numbers as labels"
            raise ModelError(f"softmax_regression needs {allowed}; found {describe_classes(batch)}")
        dtype = batch.y.dtype
        return {"w": np.zeros((batch.flat.shape[1], classes), dtype), "b": np.zeros(classes, dtype)}


@dataclass(frozen=True)
class LogisticRegression(_LinearClassifier):
    """Mean log loss of the classes, plus (l2 + alpha / rows) · ‖w‖². Parameters start at zero.

    With two classes, the parameters are w (features,) and b (1,), and x · w + b > 0 predicts the second class. With
    more classes, they are the same as in `SoftmaxRegression`.
    """

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:
        """Return zeros: the loss is convex.

        Raises:
            ModelError: if the labels are not classes.
        """
        if not batch.classes:
            raise ModelError(
                f"logistic_regression needs classes as labels; found {describe_classes(batch)}: use linear_regression "
                "to predict values"
            )
        if batch.classes > 2:
            return SoftmaxRegression().init(rng, batch)
        return {"w": np.zeros(batch.flat.shape[1], batch.y.dtype), "b": np.zeros(1, batch.y.dtype)}

    def axes(self, batch: Batch) -> Axes:
        """Return the axes: w has a number for each feature, and for each class if there are more than two."""
        return super().axes(batch) if batch.classes > 2 else {"w": ("features",)}
