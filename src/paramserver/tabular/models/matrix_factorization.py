"""Matrix factorization, for ratings of films by users and similar data."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.model import Params
from paramserver.tabular.models.curvature import SQUARED_CURVATURE, input_curvature
from paramserver.tabular.models.losses import Penalised, squared_loss
from paramserver.tabular.models.online_adagrad import learn_pairs
from paramserver.tabular.models.option_checks import check_count, check_not_negative, check_scale
from paramserver.wire.errors import ModelError
from paramserver.wire.tensors.embeddings import Keys, Table


@dataclass(frozen=True)
class MatrixFactorization(Penalised):
    """Squared error of mean + deviation · (user bias + item bias + the dot product of their factors).

    A row of the embedding table `factors` holds a bias and `rank` factors, initially uniform in [−scale, scale).
    Two hashed columns name the two sides, `data.hash = ["user", "item"]`; since the column's name is part of
    a key, one table holds both. Each example adds `l2` times the squares of its two rows. Mean and deviation are those
    of the labels of the first batch, so the same settings suit labels of any scale.

    Source: Koren, Bell & Volinsky, "Matrix Factorization Techniques for Recommender Systems", 2009, equation 5.

    Warning: for a user who did not occur in training, the prediction is only the mean plus the bias of the item.
    """

    rank: int = 8
    scale: float = 0.1
    l2: float = 0.0

    def __post_init__(self) -> None:
        check_count("rank", self.rank, least=1)
        check_scale(self.scale)
        check_not_negative("l2", self.l2)

    def tables(self) -> dict[str, Table]:
        """Return the one table."""
        return {"factors": Table(3 + self.rank, self.scale, memory=2)}

    def keys(self, batch: Batch) -> dict[str, Keys]:
        """Return the two keys of each example, shape (n, 2).

        Raises:
            ModelError: if the examples are not pairs of keys.
        """
        x = batch.x
        if isinstance(x, np.ndarray) or x.indices.size != 2 * batch.n or (np.diff(x.indptr) != 2).any():
            columns = x.shape[1] if isinstance(x, np.ndarray) else round(x.indices.size / max(1, batch.n))
            raise ModelError(
                "matrix_factorization needs two columns besides the label, such as the user and the item; found "
                f'{columns}: leave out the others, as in ignore = ["timestamp"]'
            )
        if (x.data != 1).any():
            raise ModelError(
                f"matrix_factorization found the value {x.data[x.data != 1][0]:g} of a column of numbers, but it needs "
                'two keys for each example: name both columns, as in hash = ["user", "item"]'
            )
        return {"factors": x.indices.reshape(-1, 2)}

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:  # noqa: ARG002
        """Return the mean and the deviation of the labels."""
        mean = batch.mean_label
        weights = batch.weights
        row_weights = None if weights is None or not weights.any() else weights
        deviation = float(np.average(np.square(batch.y - mean), weights=row_weights)) ** 0.5
        return {"mean": mean, "deviation": np.array([deviation or 1], batch.y.dtype)}

    def loss_and_grad(self, params: Params, batch: Batch) -> tuple[float, Params]:
        """Return the loss and its gradient."""
        rows = params["factors"]
        deviation = params["deviation"]
        scores = _scores(params["factors"])
        loss, delta = squared_loss(params["mean"] + deviation * scores, batch.y, batch.weights)
        # The derivative of the product with respect to one side's factors is the other side's factors.
        grad = (deviation * delta)[:, None, None] * rows[:, ::-1]
        grad[:, :, 0] = (deviation * delta)[:, None]
        deviation_grad = np.sum(delta * scores, keepdims=True)
        if self.l2:
            l2 = self.l2 / batch.n
            squares = np.sum(np.square(rows))
            loss += float(l2 * deviation[0] ** 2 * squares)
            grad += 2 * l2 * deviation**2 * rows
            deviation_grad += 2 * l2 * deviation * squares
        return loss, {"factors": grad, "mean": delta.sum(keepdims=True), "deviation": deviation_grad}

    def learn(self, params: Params, places: dict[str, NDArray[np.int32]], batch: Batch, learning_rate: float) -> float:
        """Learn example by example, see `online_adagrad`, and return the mean loss. Mean and deviation stay fixed."""
        scaled = replace(batch, y=(batch.y - params["mean"]) / params["deviation"])
        loss = learn_pairs(params["factors"], places["factors"], scaled, learning_rate, self.l2)
        return loss * float(params["deviation"][0]) ** 2

    def max_curvature(self, params: Params, batch: Batch) -> float:
        """Estimate the largest eigenvalue of the Hessian during training."""
        return SQUARED_CURVATURE * input_curvature(batch.x * float(params["deviation"][0]), batch.weights)

    def evidence(self, rows: NDArray[Any]) -> NDArray[Any]:
        """Return a weight for each row, proportional to the number of examples it has learnt from; ones if unknown."""
        # The sum of the squared gradients of the bias.
        return rows[:, 1 + self.rank] if rows.shape[1] == 3 + self.rank else np.ones(len(rows))

    def classifies(self, batch: Batch) -> bool:  # noqa: ARG002
        """Return False: even integer labels are treated as values."""
        return False

    def predict(self, params: Params, batch: Batch) -> NDArray[Any]:  # noqa: ARG002
        """Return values, shape (n,)."""
        return np.asarray(params["mean"] + params["deviation"] * _scores(params["factors"]))


def _scores(rows: NDArray[Any]) -> NDArray[Any]:
    """Return the biases of both sides plus the product of their factors, shape (n,)."""
    return np.asarray(rows[:, 0, 0] + rows[:, 1, 0] + (rows[:, 0, 1:] * rows[:, 1, 1:]).sum(axis=1))
