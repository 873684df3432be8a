"""The losses of models that predict values: the squared error, and the Poisson deviance for counts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.scores import Scores, poisson_deviance, regression
from paramserver.tabular.models.curvature import SQUARED_CURVATURE
from paramserver.tabular.models.losses import Loss, Penalty, squared_loss
from paramserver.tabular.models.option_checks import check_choice
from paramserver.wire.errors import ModelError, how_to_set

LOSSES = ("squared", "poisson")
#: Advice for a user who needs a loss that is not built in.
_CUSTOM_LOSS_ADVICE = (
    "For another loss, write your own model, as examples/huber.py does: see docs/extending.md#your-own-model"
)

#: Above this score, the exponential continues as a straight line, so that an overshooting trial step stays finite.
_LARGEST_SCORE = 50.0


@dataclass(frozen=True, kw_only=True)
class LossOptions(Penalty):
    """A model that can predict values. It computes a score for each example, and its loss gives the score a meaning."""

    #: One of `LOSSES`.
    loss: str = "squared"

    def __post_init__(self) -> None:
        check_choice("loss", self.loss, LOSSES, _CUSTOM_LOSS_ADVICE)
        super().__post_init__()

    @property
    def _value_loss(self) -> Loss:
        return poisson_loss if self.loss == "poisson" else squared_loss

    def _first_intercept(self, batch: Batch) -> float:
        """Return the score that predicts the mean label of a batch."""
        mean = float(batch.standardized().mean_label[0])
        if self.loss == "squared":
            return mean
        _check_counts(batch.y)
        return float(np.log(mean)) if mean > 0 else 0.0

    def _max_curvature_of_score(self, batch: Batch) -> float:
        # The second derivative of the Poisson loss is the prediction, which approaches the label.
        return float(batch.y.max()) if self.loss == "poisson" else SQUARED_CURVATURE

    def _values(self, scores: NDArray[Any], batch: Batch) -> NDArray[Any]:
        """Return the predicted values for the scores of a batch, in the unit of its labels."""
        if batch.label_scaling is not None:
            mean, deviation = batch.label_scaling
            return scores.astype(np.float64) * deviation + mean
        return _exp(scores)[0] if self.loss == "poisson" else scores

    def loss_unit(self, batch: Batch) -> float:
        """Return the factor that converts the loss of `Batch.standardized` to the loss of the labels as they are.

        Raises:
            ModelError: if the labels are standardised, but the loss needs them as they are.
        """
        if batch.label_scaling is None:
            return 1.0
        if self.loss == "poisson":
            raise ModelError(
                f"loss = 'poisson' needs the labels as they are: set {how_to_set('data.standardize_label', False)}"
            )
        _, deviation = batch.label_scaling
        return deviation * deviation

    def score_values(self, predicted: NDArray[Any], batch: Batch) -> Scores:
        """Return rmse and r2, and the Poisson deviance if that is the loss."""
        if self.loss == "squared":
            return regression(predicted, batch)
        _check_counts(batch.y)
        return regression(predicted, batch) | poisson_deviance(predicted, batch)


def poisson_loss(
    scores: NDArray[Any], y: NDArray[Any], weights: NDArray[Any] | None = None
) -> tuple[float, NDArray[Any]]:
    """Return half the mean Poisson deviance of exp(scores), shape (n,), and its gradient with respect to the scores."""
    _check_counts(y)
    means, slopes = _exp(scores)
    losses = means - y - y * (scores - np.log(np.where(y > 0, y, 1)))
    slopes -= y
    if weights is not None:
        losses = losses * weights
        slopes = slopes * weights
    return float(np.mean(losses, dtype=np.float64)), slopes / len(scores)


def _exp(scores: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the exponential of scores and its slope."""
    slopes = np.exp(np.minimum(scores, _LARGEST_SCORE))
    return slopes * (1 + np.maximum(scores - _LARGEST_SCORE, 0)), slopes


def _check_counts(y: NDArray[Any]) -> None:
    if (y < 0).any():
        raise ModelError(f"loss = 'poisson' needs labels of 0 or more, but found {y.min():g}: leave out loss")
