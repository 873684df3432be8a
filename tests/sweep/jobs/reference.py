"""The independent answer: the losses of scikit-learn's linear model and of a constant."""

from __future__ import annotations

import warnings
from typing import Any, TypeAlias

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy import sparse, special
from sklearn import linear_model, metrics, preprocessing

from tests.sweep.jobs.cases import Keywords
from tests.sweep.jobs.data import NOISE, RATINGS, SPARSE, VALUES, features, load

Array: TypeAlias = NDArray[Any]

#: A model is poor if its gap is above this on the training rows and on the new rows.
POOR = 0.2
#: A model is good if neither gap is above this.
GOOD = 0.05
#: The smallest normal number of float32.
MIN_PROBABILITY = 1.2e-38


class Reference:
    """scikit-learn's linear model for the same problem. Any other model must reach its loss too."""

    def __init__(self, data: str, settings: Keywords) -> None:
        self._settings = settings
        old, new = load(data)
        self.is_poisson = settings.get("loss") == "poisson"
        self._classes: Array | None = None if data in VALUES + RATINGS else np.unique(old.y)
        self._class_totals = self._weights(old, by_class=False).groupby(old.y).sum()
        x = _encode(old, new, standardize=settings.get("standardize", data != SPARSE))
        # On unscaled columns, the solver warns before it changes to a more robust method.
        with warnings.catch_warnings(action="ignore"):
            model = self._model(len(old)).fit(x[: len(old)], old.y, self._weights(old))
        predicted = model.predict(x) if self._classes is None else model.predict_proba(x)
        labels = old.y if self._classes is None else pd.get_dummies(old.y)
        mean = np.average(labels, axis=0, weights=self._weights(old))
        #: scikit-learn's losses on the training rows and on the new rows.
        self.best = np.array([self.loss(old, predicted[: len(old)]), self.loss(new, predicted[len(old) :])])
        #: The best constant's losses on the training rows and on the new rows.
        self.constant = np.array([self.loss(rows, np.array([mean] * len(rows))) for rows in (old, new)])

    def gaps(self, losses: list[float]) -> list[float]:
        """Scale the losses on the training and new rows, so that scikit-learn has 0, and a constant has 1."""
        gaps = (np.array(losses) - self.best) / (self.constant - self.best)
        return [float(gap) for gap in np.nan_to_num(gaps, nan=np.inf)]

    def loss(self, rows: pd.DataFrame, predicted: Array, by_class: bool = True) -> float:
        """Return the mean loss, without penalties. `by_class` says whether the weights of the classes count."""
        y = rows.y.to_numpy()
        if self._classes is not None:
            losses = -np.log(np.maximum(predicted[y[:, None] == self._classes], MIN_PROBABILITY))
        elif self.is_poisson:
            losses = special.kl_div(y, np.maximum(predicted, 1e-38))
        else:
            losses = (predicted - y) ** 2
        return float(np.average(losses, weights=self._weights(rows, by_class)))

    def has_underflow(self, rows: pd.DataFrame, predicted: Array) -> bool:
        """Return whether the probability of a true class is rounded to 0, so that `loss` is only a lower bound."""
        if self._classes is None:
            return False
        return bool(predicted[rows.y.to_numpy()[:, None] == self._classes].min() < MIN_PROBABILITY)

    def scores(self, rows: pd.DataFrame, predicted: Array, by_class: bool) -> dict[str, float]:
        """Return the true scores, under the names that paramserver uses."""
        weights = self._weights(rows, by_class)
        scores = {"loss": self.loss(rows, predicted, by_class)}
        if self._classes is None:
            scores["rmse"] = metrics.mean_squared_error(rows.y, predicted, sample_weight=weights) ** 0.5
            scores["r2"] = metrics.r2_score(rows.y, predicted, sample_weight=weights)
            return scores
        scores["log_loss"] = scores["loss"]
        scores["accuracy"] = metrics.accuracy_score(rows.y, self._classes[predicted.argmax(1)], sample_weight=weights)
        if len(self._classes) == 2:
            scores["auc"] = metrics.roc_auc_score(rows.y, predicted[:, 1], sample_weight=weights)
        return scores

    def _model(self, rows: int) -> Any:
        alpha = self._settings.get("alpha")
        solver = {"solver": "newton-cholesky", "tol": 1e-7, "max_iter": 500}
        if self._classes is not None:
            return linear_model.LogisticRegression(C=0.5 / (alpha or 0.5), **solver)
        if self.is_poisson:
            return linear_model.PoissonRegressor(alpha=2 * (alpha or 1e-6) / rows, **solver)
        return linear_model.Ridge(alpha or 0.001)

    def _weights(self, rows: pd.DataFrame, by_class: bool = True) -> pd.Series:
        weights = rows.w if "weight" in self._settings else pd.Series(1.0, rows.index)
        if by_class and "class_weight" in self._settings:
            return weights * rows.y.map(self._class_totals.mean() / self._class_totals)
        return weights


def _encode(old: pd.DataFrame, new: pd.DataFrame, standardize: bool) -> Array:
    both = features(pd.concat([old, new])).drop(columns=NOISE, errors="ignore")
    numbers = both.select_dtypes("number")
    texts = both.select_dtypes(exclude="number")
    x: Array = numbers.fillna(numbers[: len(old)].mean()).to_numpy()
    if x.size and standardize:
        x = preprocessing.StandardScaler().fit(x[: len(old)]).transform(x)
    if texts.size:
        x = sparse.hstack([x, preprocessing.OneHotEncoder().fit_transform(texts)]).toarray()
    return x
