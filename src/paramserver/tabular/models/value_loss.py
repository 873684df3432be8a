"""Regression losses, each with its way of predicting values and the scores that suit it.

Some losses need a limit above which an error counts as large. This limit is learnt with the model, as the parameter
`scale`, so it suits labels in any unit. The fewer errors are below the limit, the closer the loss is to the absolute
error, but it stays smooth.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.model import Params
from paramserver.models.scores import mean_absolute_error, pinball_loss, poisson_deviance, regression
from paramserver.tabular.models.losses import Loss, Penalty, squared_loss
from paramserver.tabular.models.option_checks import check_choice
from paramserver.wire.errors import ModelError, how_to_set

LOSSES = ("squared", "huber", "absolute", "quantile", "poisson")

#: The target for the mean of min((error / limit)², 1), which determines the limit. "huber" matches HuberRegressor in
#: scikit-learn, where errors are large from 1.35 deviations. The other losses leave few errors below the limit, and
#: even fewer for quantiles near 0 and 1, whose errors are mostly on one side.
_LARGE = {"huber": 1.35**-2, "absolute": 0.98, "quantile": 0.98}
#: The initial limit, relative to the spread of the labels. Small steps hardly change it if the labels are large.
_FIRST = {"huber": 1.0, "absolute": 0.05, "quantile": 0.05}
#: The smallest limit, as a share of the same spread. It matters if most errors are 0.
_LEAST = 1e-3
#: Above this score, the exponential continues as a straight line, so that an overshooting trial step stays finite.
_LARGEST_SCORE = 50.0


@dataclass(frozen=True)
class ValueLoss:
    """One of `LOSSES`; `quantile` is the share of labels below the prediction."""

    name: str = "squared"
    quantile: float = 0.5

    def __post_init__(self) -> None:
        check_choice("loss", self.name, LOSSES)
        is_number = isinstance(self.quantile, int | float) and not isinstance(self.quantile, bool)
        if not is_number or not 0 < self.quantile < 1:
            raise ModelError(f"option 'quantile' is {self.quantile!r}; a number between 0 and 1 is expected")
        if self.quantile != 0.5 and self.name != "quantile":
            raise ModelError(f"option 'quantile' has no meaning for loss = {self.name!r}: set loss='quantile'")

    @property
    def _tilt(self) -> float:
        """The slope that makes errors on one side count more."""
        return 2 * self.quantile - 1

    def start(self, batch: Batch) -> tuple[float, Params]:
        """Return an initial intercept that suits the labels of a batch, and the loss's own parameters."""
        if self.name == "poisson":
            _check_counts(batch.y)
            mean = float(batch.mean_label[0])
            return (float(np.log(mean)) if mean > 0 else 0.0), {}
        if self.name not in _LARGE:
            return float(batch.mean_label[0]), {}
        y = batch.y.astype(np.float64)
        spread = float(np.median(np.abs(y - np.median(y)))) or float(np.std(y)) or 1.0
        scale = np.array([_FIRST[self.name] * spread, _LEAST * spread], batch.y.dtype)
        return float(np.quantile(y, self.quantile)), {"scale": scale}

    def of(self, params: Params, rows: int) -> tuple[Loss, Params]:
        """Return the loss function, and the gradient of the loss's own parameters, which accumulates over its calls.

        Args:
            params: the parameters of the model.
            rows: the total number of examples over all calls.
        """
        if self.name == "squared":
            return squared_loss, {}
        if self.name == "poisson":
            return poisson_loss, {}
        length, least = params["scale"].tolist()
        limit, grad = float(np.hypot(length, least)), np.zeros_like(params["scale"])
        # Must exceed half the square of the tilt, or the loss would be unbounded below.
        inside = (1 - (1 - _LARGE[self.name]) * (1 - self._tilt**2)) / 2

        def loss(
            scores: NDArray[Any], y: NDArray[Any], weights: NDArray[Any] | None = None
        ) -> tuple[float, NDArray[Any]]:
            errors = scores - y
            slopes = np.clip(errors / limit, -1, 1)
            # limit · (inside + Huber's function of error / limit), which is convex in both the error and the limit.
            losses = limit * inside + slopes * (errors - slopes * (limit / 2)) - self._tilt * errors
            of_limit = inside - np.square(slopes) / 2
            slopes -= self._tilt
            if weights is not None:
                losses, of_limit, slopes = losses * weights, of_limit * weights, slopes * weights
            grad[0] += float(np.sum(of_limit, dtype=np.float64)) * length / limit / rows
            return float(np.mean(losses, dtype=np.float64)), slopes / len(scores)

        return loss, {"scale": grad}

    def curvature(self, params: Params, intercept: float) -> float:
        """Return the second derivative of a typical example's loss with respect to its score, at initialisation."""
        if self.name == "squared":
            return 2.0
        return float(np.exp(intercept)) if self.name == "poisson" else 1 / float(params["scale"][0])

    def predict(self, scores: NDArray[Any], batch: Batch) -> NDArray[Any]:
        """Return the predicted values for the scores of a batch, in the unit of its labels."""
        if batch.label_scaling is not None:
            mean, deviation = batch.label_scaling
            return scores.astype(np.float64) * deviation + mean
        return _exp(scores)[0] if self.name == "poisson" else scores

    def unit(self, batch: Batch) -> float:
        """Return the factor that converts the loss of `Batch.standardized` to the loss of the labels as they are.

        Raises:
            ModelError: if the labels are standardised, but the loss needs them as they are.
        """
        if batch.label_scaling is None:
            return 1.0
        if self.name == "poisson":
            raise ModelError(
                f"loss = 'poisson' needs the labels as they are: set {how_to_set('data.standardize_label', False)}"
            )
        _, deviation = batch.label_scaling
        return deviation * deviation if self.name == "squared" else deviation

    def scores(self, predicted: NDArray[Any], batch: Batch) -> dict[str, float]:
        """Return the scores of predicted values that suit the loss."""
        if self.name == "quantile":
            return pinball_loss(predicted, batch, self.quantile)
        common = regression(predicted, batch)
        if self.name == "poisson":
            _check_counts(batch.y)
            return common | poisson_deviance(predicted, batch)
        return common if self.name == "squared" else common | mean_absolute_error(predicted, batch)


@dataclass(frozen=True, kw_only=True)
class LossOptions(Penalty):
    """The options of a model that can predict values."""

    #: One of `LOSSES`.
    loss: str = "squared"
    quantile: float = 0.5

    def __post_init__(self) -> None:
        self.value_loss  # noqa: B018 (checks the options)
        super().__post_init__()

    @cached_property
    def value_loss(self) -> ValueLoss:
        """The regression loss that the options select."""
        return ValueLoss(self.loss, self.quantile)

    def score_values(self, predicted: NDArray[Any], batch: Batch) -> dict[str, float]:
        """Return rmse and r2, and the scores that suit the loss."""
        return self.value_loss.scores(predicted, batch)


def poisson_loss(
    scores: NDArray[Any], y: NDArray[Any], weights: NDArray[Any] | None = None
) -> tuple[float, NDArray[Any]]:
    """Return half the mean Poisson deviance of exp(scores), shape (n,), and its gradient with respect to the scores."""
    _check_counts(y)
    means, slopes = _exp(scores)
    losses = means - y - y * (scores - np.log(np.where(y > 0, y, 1)))
    slopes -= y
    if weights is not None:
        losses, slopes = losses * weights, slopes * weights
    return float(np.mean(losses, dtype=np.float64)), slopes / len(scores)


def _exp(scores: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the exponential of scores and its slope."""
    slopes = np.exp(np.minimum(scores, _LARGEST_SCORE))
    return slopes * (1 + np.maximum(scores - _LARGEST_SCORE, 0)), slopes


def _check_counts(y: NDArray[Any]) -> None:
    if (y < 0).any():
        raise ModelError(f"loss = 'poisson' needs labels of 0 or more, but found {y.min():g}: use another loss")
