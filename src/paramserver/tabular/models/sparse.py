"""Models for sparse data, with one embedding row per feature. The keys are the column indices of the csr matrix x."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.model import Params
from paramserver.tabular.models.curvature import LOG_LOSS_CURVATURE, SQUARED_CURVATURE, input_curvature
from paramserver.tabular.models.losses import Penalised, binary_probabilities, log_loss, squared_loss
from paramserver.tabular.models.online_newton import Memory, learn_scores
from paramserver.tabular.models.option_checks import (
    check_choice,
    check_count,
    check_not_negative,
    check_scale,
    describe_classes,
)
from paramserver.tabular.models.weight_prior import DRIFT, precision_after_drift
from paramserver.wire.errors import ModelError
from paramserver.wire.tensors.embeddings import Keys, Table

#: The first intercept is at most this far from 0, because the first batch may hold only one class.
_MAX_INITIAL_LOG_ODDS = 4.0
#: The tensors that record what `learn` has seen. They have no gradient.
_SUMS = ("memory", "column_memory")


class ClickModel:
    """A model with one score for each example: the log-odds of the second class, or a value if it does not classify.

    Unless a subclass adds to it, the score is the intercept `b` plus a weight from the table `w` for each feature.
    With an earlier model as `start`, `drift` is added to the variance of the intercept and of each weight, so that they
    follow the new data; see `weight_prior`.
    """

    l2 = 0.0
    drift = DRIFT

    def tables(self) -> dict[str, Table]:
        """Return the table of the weights."""
        return {"w": Table(3, memory=2)}

    def keys(self, batch: Batch) -> dict[str, Keys]:
        """Return the key of every stored entry of x, for each table.

        Raises:
            ModelError: if x is dense.
        """
        if isinstance(batch.x, np.ndarray):
            raise ModelError(
                "the features are dense, but this model needs sparse data: name the columns of ids in `hash`, such as "
                'hash = ["user", "item"], or give a scipy.sparse matrix or an svmlight file'
            )
        return dict.fromkeys(self.tables(), np.asarray(batch.x.indices, dtype=np.int64))

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:  # noqa: ARG002
        """Return the intercept that fits the labels of the batch, and the empty sums of `learn`.

        Raises:
            ModelError: if the model classifies, but the labels are not two classes.
        """
        sums = {
            "memory": np.array(Memory(), batch.y.dtype),
            "column_memory": np.zeros((batch.columns, 2), batch.y.dtype),
        }
        if not self.classifies(batch):
            return {"b": batch.mean_label, **sums}
        if batch.classes not in (1, 2):
            raise ModelError(
                f"{type(self).__name__} needs labels 0/1 or -1/+1 to classify; found {describe_classes(batch)}"
            )
        negatives, positives = 0.5 + np.bincount(batch.labels, batch.weights, minlength=2)
        log_odds = np.clip(np.log([positives / negatives]), -_MAX_INITIAL_LOG_ODDS, _MAX_INITIAL_LOG_ODDS)
        return {"b": log_odds.astype(batch.y.dtype), **sums}

    def start_from(self, earlier: Mapping[str, NDArray[Any]], initial: Params, has_same_columns: bool) -> Params:
        """Return an earlier model's tensors with a less certain intercept. For the rows of `w`, see `add_drift`."""
        # Parameters from another program have no sums.
        params = {name: initial[name] for name in _SUMS} | dict(earlier)
        if not has_same_columns:
            # Its rows belong to positions, and nothing says which column was at which.
            params["column_memory"] = initial["column_memory"]
        if params["memory"].shape == initial["memory"].shape:
            memory = Memory(*params["memory"].tolist())
            precision = precision_after_drift(memory.intercept_precision, memory.examples, self.drift)
            params["memory"] = np.array(memory._replace(intercept_precision=precision))
        return params

    def learn(self, params: Params, places: dict[str, NDArray[np.int32]], batch: Batch, learning_rate: float) -> float:
        """Learn example by example, and return the mean loss; see `online_newton`."""
        return learn_scores(params, places["w"], batch, learning_rate, self.classifies(batch), self.l2)

    def max_curvature(self, params: Params, batch: Batch) -> float:  # noqa: ARG002
        """Estimate the largest eigenvalue of the Hessian during training."""
        # Factors must grow to reach large labels, and the curvature grows with them.
        of_score = (
            LOG_LOSS_CURVATURE if self.classifies(batch) else SQUARED_CURVATURE * max(1.0, float(np.std(batch.y)))
        )
        return of_score * input_curvature(batch.x, batch.weights)

    def classifies(self, batch: Batch) -> bool:  # noqa: ARG002
        """Return True."""
        return True

    def predict(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return class numbers 0 and 1, or values, shape (n,)."""
        scores = self._scores(params, batch)
        return np.asarray(scores > 0, dtype=np.int64) if self.classifies(batch) else scores

    def predict_proba(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return the probability of each class, shape (n, classes)."""
        if not self.classifies(batch):
            raise ModelError("this model predicts values, which have no probabilities")
        return binary_probabilities(self._scores(params, batch))

    def _scores(self, params: Params, batch: Batch) -> NDArray[Any]:
        return np.asarray(_weighted_sum(params, batch) + params["b"])


@dataclass(frozen=True)
class SparseLogisticRegression(ClickModel):
    """Mean log loss of two classes, labelled 0/1 or −1/+1, with one weight per feature in the table `w`.

    The weights start at zero. With the optimizer `ftrl` this is the model of McMahan et al., "Ad Click Prediction:
    a View from the Trenches", 2013, section 3, and with its `l1` above 0, the weights of
    irrelevant features are exactly zero.

    Warning: with other optimizers hardly any weight is zero. Interactions between features are not learned.
    """

    drift: float = DRIFT

    def __post_init__(self) -> None:
        check_not_negative("drift", self.drift)

    def loss_and_grad(self, params: Params, batch: Batch) -> tuple[float, Params]:
        """Return the loss and its gradient."""
        loss, delta = log_loss(self._scores(params, batch), batch.labels, batch.weights)
        entry_grad = batch.x.data * np.repeat(delta, np.diff(batch.x.indptr))
        return loss, {"w": entry_grad[:, None], **_dense_gradient(params, delta)}


@dataclass(frozen=True)
class FactorizationMachine(ClickModel, Penalised):
    """Second-order factorization machine: a weight (table `w`) and `rank` factors (table `v`) for each feature.

        s(x) = b + Σᵢ wᵢ·xᵢ + Σ_{i<j} ⟨vᵢ, vⱼ⟩·xᵢ·xⱼ

    The loss is the log loss for labels of two classes, else the squared error; `loss` overrides this. Each example adds
    `l2`·(Σᵢ wᵢ² + ‖vᵢ‖²) over its features. Weights start at zero, factors uniform in [−scale, scale).

    Source: Rendle, "Factorization Machines", 2010, equation 1, computed as in lemma 3.1.

    Warning: not convex; with scale = 0 all factors have a zero gradient and stay at zero.
    """

    rank: int = 8
    scale: float = 0.05
    l2: float = 0.0
    loss: str = "auto"
    drift: float = DRIFT

    def __post_init__(self) -> None:
        check_count("rank", self.rank, least=1)
        check_scale(self.scale)
        check_not_negative("l2", self.l2)
        check_not_negative("drift", self.drift)
        check_choice("loss", self.loss, ("auto", "logistic", "squared"))

    def tables(self) -> dict[str, Table]:
        """Return both tables."""
        return super().tables() | {"v": Table(self.rank + 1, self.scale, memory=1)}

    def loss_and_grad(self, params: Params, batch: Batch) -> tuple[float, Params]:
        """Return the loss and its gradient."""
        x, w, v = batch.x, params["w"], params["v"]
        score, weighted, totals = self._forward(params, batch)
        if self.classifies(batch):
            loss, delta = log_loss(score, batch.labels, batch.weights)
        else:
            loss, delta = squared_loss(score, batch.y, batch.weights)
        counts = np.diff(x.indptr)
        entry_grad = (x.data * np.repeat(delta, counts))[:, None]
        grad = {"w": entry_grad.copy(), "v": entry_grad * (np.repeat(totals, counts, axis=0) - weighted)}
        if self.l2:
            for name, rows in (("w", w), ("v", v)):
                loss += self.l2 * float(np.sum(np.square(rows), dtype=np.float64)) / batch.n
                grad[name] += (2 * self.l2 / batch.n) * rows
        return loss, grad | _dense_gradient(params, delta)

    def _scores(self, params: Params, batch: Batch) -> NDArray[Any]:
        return self._forward(params, batch)[0]

    def _forward(self, params: Params, batch: Batch) -> tuple[NDArray[Any], NDArray[Any], NDArray[Any]]:
        """Return the scores, vᵢ·xᵢ for each stored entry of x, and the sum of these for each example."""
        x = batch.x
        weighted = x.data[:, None] * params["v"]
        totals = sum_rows(weighted, x.indptr)
        pairs = np.square(totals).sum(axis=1) - sum_rows(np.square(weighted).sum(axis=1), x.indptr)
        return _weighted_sum(params, batch) + pairs / 2 + params["b"], weighted, totals

    def classifies(self, batch: Batch) -> bool:
        """Return whether the labels are two classes and not values; see `loss`."""
        return self.loss == "logistic" or (self.loss == "auto" and batch.kind == "classes" and batch.classes in (1, 2))


def _dense_gradient(params: Params, delta: NDArray[Any]) -> Params:
    """Return the gradient outside the tables, given the derivative of the loss for each score."""
    return {"b": delta.sum(keepdims=True)} | {name: np.zeros_like(params[name]) for name in _SUMS}


def _weighted_sum(params: Params, batch: Batch) -> NDArray[Any]:
    return sum_rows(batch.x.data * params["w"][:, 0], batch.x.indptr)


def sum_rows(values: NDArray[Any], starts: NDArray[Any]) -> NDArray[Any]:
    """Sum `values`, shape (entries, …), over each row of a csr matrix whose `indptr` is `starts`."""
    sums = np.zeros((starts.size - 1, *values.shape[1:]), values.dtype)
    # Skip empty rows, which `reduceat` cannot sum.
    filled = starts[1:] > starts[:-1]
    if filled.any():
        sums[filled] = np.add.reduceat(values, starts[:-1][filled], axis=0)
    return sums
