"""The scikit-learn estimators `Classifier` and `Regressor`. They need the extra `sklearn`."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import issparse

from paramserver.api.train import train
from paramserver.models.loading.access import Access
from paramserver.tabular.models.mlp import Mlp
from paramserver.tabular.readers.formats import open_data
from paramserver.tabular.shards.conversion import have_missing_values
from paramserver.tabular.solvers import prefers_mini_batches
from paramserver.tabular.training_data import read_encoding
from paramserver.training.results.trained_model import TrainedModel
from paramserver.training.settings.arguments import Arguments
from paramserver.training.settings.defaults import without_method_note
from paramserver.training.settings.held_out import hold_out
from paramserver.wire.errors import DataError, RequestError
from paramserver.wire.job.schema import DataSection, Job
from paramserver.wire.logs import warn_once

try:
    from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin, is_classifier
    from sklearn.utils import _safe_indexing, check_consistent_length, column_or_1d, compute_sample_weight
    from sklearn.utils.multiclass import check_classification_targets
    from sklearn.utils.validation import _check_sample_weight, _num_samples, check_is_fitted, validate_data
except ImportError:
    raise RequestError(
        "Classifier and Regressor need scikit-learn 1.6 or newer: pip install 'paramserver[sklearn]'"
    ) from None

log = logging.getLogger(__name__)

#: Up to this many rows form a single shard.
MAX_SINGLE_SHARD_ROWS = 2000
#: Warn if the first `partial_fit` has fewer rows than this, which is too few to estimate means and deviations.
MIN_FIRST_ROWS = 30
#: The share of the rows that early stopping holds out.
VALIDATION_FRACTION = 0.1

#: Checked rows: x, y and their weights.
_Rows = tuple[Any, NDArray[Any], NDArray[np.float64] | None]


@dataclass(eq=False, repr=False)
class _Estimator(BaseEstimator):  # type: ignore[misc]
    """The common part of both estimators. scikit-learn expects each argument as an attribute of the same name."""

    #: The built-in model to use without hidden layers, and the `output` option of `mlp` to use with them.
    _linear_model: ClassVar[str]
    _output: ClassVar[str]
    #: The number of rows since the last `fit` began, or the sum of their weights.
    _weight_so_far = 0.0
    #: The penalty `alpha` for all rows together. Each call of `partial_fit` gets a share of it.
    _whole_alpha = 0.0
    #: The model that `warm_start` and `partial_fit` start from. It uses class numbers.
    _trained: TrainedModel | None = field(default=None, init=False)
    #: The trained model, after `fit`.
    model_: TrainedModel = field(init=False)

    hidden: Sequence[int] = ()
    model: Any = None
    epochs: float | None = None
    batch_size: int | None = None
    learning_rate: float | None = None
    alpha: float | None = None
    l2: float | None = None
    categories: Sequence[str | int] | None = None
    ignore: Sequence[str | int] | None = None
    standardize: bool | None = None
    missing: str = "error"
    workers: int | None = None
    random_state: Any = None
    warm_start: bool = False
    early_stopping: int = 0
    settings: Mapping[str, Any] | None = None

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.sparse = True
        tags.input_tags.allow_nan = self.missing != "error"
        return tags

    def _settings(self, x: Any, start: TrainedModel | None = None, epochs: float | None = None) -> dict[str, Any]:
        """Return the settings of `train`."""
        settings: dict[str, Any] = {"missing": self.missing, "seed": _seed(self.random_state)}
        optional = {
            "standardize": self.standardize,
            "categories": None if self.categories is None else [*self.categories],
            "ignore": None if self.ignore is None else [*self.ignore],
            "learning_rate": self.learning_rate,
            "epochs": epochs,
            "start": start,
            "batch_size": self.batch_size,
        }
        if self.model is not None and self.standardize is None:
            # Set the default here, because a user-defined model has no recipe to supply it.
            optional["standardize"] = not issparse(x)
        # The number of shards does not depend on `workers`, which must not change the result.
        optional["shards"] = 1 if _num_samples(x) <= MAX_SINGLE_SHARD_ROWS else None
        settings |= {key: value for key, value in optional.items() if value is not None}
        if {"test", "validation"} & {*(self.settings or {})}:
            raise ValueError("settings cannot have data: give validation data to fit, as eval_set=(X_val, y_val)")
        if (self.settings or {}).get("privacy") is not None:
            raise ValueError(
                "estimators cannot be combined with privacy, because they keep exact statistics of the labels: use "
                "paramserver.train"
            )
        return {**settings, **(self.settings or {})}

    def fit(self, X: Any, y: Any, sample_weight: Any = None, eval_set: Any = None) -> Self:
        """Train on the rows of X.

        Args:
            X: an array of real numbers, a scipy.sparse matrix or a DataFrame, shape (n, features).
            y: the labels, shape (n,) or (n, 1): real numbers, or for a classifier also booleans or text.
            sample_weight: the weight of each row, real numbers of shape (n,).
            eval_set: validation data `(X_val, y_val)`, or `(X_val, y_val, weights)`. The model is scored on it after
                each epoch, and keeps the parameters with the lowest loss. With `lbfgs`, the default of linear models,
                it keeps the last ones unless you set `early_stopping`.
        """
        self._weight_so_far = 0.0
        start = self._trained if self.warm_start else None
        rows = self._training_rows(X, y, sample_weight, reset=start is None)
        return self._fit(*self._with_validation(rows, eval_set), start, self.epochs)

    def _fit(
        self, rows: _Rows, validation: _Rows | None, start: TrainedModel | None, epochs: float | None, **more: Any
    ) -> Self:
        """Train on checked data, with `more` settings."""
        settings = self._settings(rows[0], start, epochs) | more
        options = self._options()
        weight = len(rows[1]) if rows[2] is None else float(rows[2].sum())
        if self._weight_so_far and self._whole_alpha and options is not None:
            # Scale `alpha` by this call's share of the rows, because it applies to the loss summed over all rows.
            options["alpha"] = self._whole_alpha * weight / (self._weight_so_far + weight)
            settings.pop("alpha", None)
        is_linear = self.model is None and not self.hidden
        chooses_solver = (
            prefers_mini_batches(epochs)
            or settings.get("mode") not in (None, "sync")
            or settings.get("learning_rate")
            or settings.get("optimizer")
            or settings.get("batch_size")
        )
        if is_linear and start is not None and not chooses_solver:
            # Use L-BFGS to match scikit-learn, where a warm start only speeds up convergence on the new data.
            settings["optimizer"] = "lbfgs"
        if validation is not None:
            settings = {"early_stopping": self.early_stopping, **settings}
        built_in = "mlp" if self.hidden else self._linear_model
        with _reraise_as_value_error():
            result = train(
                built_in if self.model is None else self.model,
                rows,
                validation=validation,
                options=options,
                workers=self.workers,
                run=False,
                **settings,
            )
        if result.cause == "interrupt":
            # A hyperparameter search must stop too, instead of continuing with an unfinished model.
            raise KeyboardInterrupt
        assert result.model is not None
        self._trained = result.model
        # Restore the feature names, which were lost when the input became an array.
        self.model_ = result.model.with_columns(getattr(self, "feature_names_in_", ()))
        if not self._weight_so_far:
            self._whole_alpha = result.job.task.options.get("alpha", 0.0)
        self._weight_so_far += weight
        self.loss_curve_ = [point.loss for point in result.history]
        self.validation_scores_ = [{"epoch": each.epoch, **each.scores} for each in result.validations]
        return self

    def _partial_fit_rows(self, x: Any, y: Any, weights: Any) -> _Rows:
        """Return the rows for `partial_fit`, and warn if its first call has too few to scale the data."""
        is_first = self._trained is None
        rows = self._training_rows(x, y, weights, reset=is_first)
        if is_first and len(rows[1]) < MIN_FIRST_ROWS and self.standardize is not False:
            warn_once(
                log,
                f"the first call of partial_fit fixes the scaling of the data, but it has only {len(rows[1])} rows: "
                f"give it at least {MIN_FIRST_ROWS}, or scale the data yourself and set standardize=False",
            )
        return rows

    @property
    def coef_(self) -> NDArray[np.float64]:
        """The weights of a linear model, float64.

        The shape is (features,) for a regressor, (1, features) for two classes, and otherwise (classes, features).
        """
        return self._linear()[0]

    @property
    def intercept_(self) -> Any:
        """The intercept of a linear model, float64: a number for a regressor, otherwise one for each row of `coef_`."""
        return self._linear()[1]

    def _linear(self) -> tuple[NDArray[np.float64], Any]:
        check_is_fitted(self)
        if self.hidden or self.model is not None:
            # scikit-learn expects this error for an attribute that a model does not have.
            raise AttributeError(f"only linear models have coef_ and intercept_, but hidden is {self.hidden}")
        weights, intercepts = self.model_.linear()
        return weights.T, intercepts

    @property
    def _layers(self) -> list[int]:
        """The sizes of the hidden layers; a single one can be a number, as in scikit-learn."""
        return [*map(int, np.atleast_1d(np.asarray(self.hidden, int)))]

    def _options(self) -> dict[str, Any] | None:
        if self.model is not None:
            return None
        options: dict[str, Any] = {"hidden": self._layers, "output": self._output} if self.hidden else {}
        penalties = {"alpha": self.alpha, "l2": self.l2}
        return options | {name: value for name, value in penalties.items() if value is not None}

    def _check_input(self, x: Any, *y: Any, reset: bool) -> Any:
        """Return x, and y if given, as arrays. A table with text or dates stays a table."""
        x, y = _masked_to_nan(x), tuple(map(_masked_to_nan, y))
        # `categories` and `ignore` name columns of a table.
        if _is_mixed(x) or ((self.categories is not None or self.ignore is not None) and hasattr(x, "columns")):
            validate_data(self, x, *y, reset=reset, skip_check_array=True)
            check_consistent_length(x, *y)
            return (x, column_or_1d(y[0], warn=True)) if y else x
        nan = True if self.missing == "error" else "allow-nan"
        kinds = [np.float64, np.float32]
        return validate_data(self, x, *y, reset=reset, accept_sparse="csr", dtype=kinds, ensure_all_finite=nan)

    def _training_rows(self, x: Any, y: Any, weights: Any, reset: bool) -> _Rows:
        """Return the checked training rows. Those that `missing="drop"` removes do not affect classes and weights."""
        x, y = self._check_input(x, y, reset=reset)
        y = y if is_classifier(self) else np.asarray(y, np.float64)
        _check_labels(y)
        if is_classifier(self):
            check_classification_targets(y)
        if weights is not None:
            weights = _check_sample_weight(weights, y, ensure_non_negative=True)
        if self.missing == "drop":
            with self._job_on(x, np.zeros(len(y))) as (job, access):
                source = open_data(job, access)
                is_complete = ~have_missing_values(source.read(0, source.rows)[0])
            # If no row is left, the error of `train` says what to do.
            if is_complete.any() and not is_complete.all():
                warn_once(log, f"{(~is_complete).sum()} of {len(y)} rows have an empty cell and are left out")
                x, y = _safe_indexing(x, np.flatnonzero(is_complete)), y[is_complete]
                weights = None if weights is None else weights[is_complete]
        return x, y, weights

    def _with_validation(self, rows: _Rows, eval_set: Any) -> tuple[_Rows, _Rows | None]:
        """Return the training and validation rows. Without `eval_set`, early stopping holds out training rows."""
        if isinstance(self.early_stopping, bool) and self.early_stopping:
            raise ValueError("early_stopping is True; a number of validations is expected, such as 10")
        if eval_set is None:
            return self._split(rows) if self.early_stopping else (rows, None)
        data = eval_set[0] if isinstance(eval_set, list) and len(eval_set) == 1 else eval_set
        if not isinstance(data, tuple) or len(data) not in (2, 3):
            raise ValueError("eval_set is not a pair of validation data: give eval_set=(X_val, y_val)")
        x, y = self._check_input(*data[:2], reset=False)
        _check_labels(y)
        weights = _check_sample_weight(data[2], y, ensure_non_negative=True) if len(data) == 3 else None
        return rows, (x, y, weights)

    def _split(self, rows: _Rows) -> tuple[_Rows, _Rows]:
        """Hold out a tenth of the rows, stratified by class. At least one row of each class stays for training."""
        y = rows[1]
        try:
            training, held_out = hold_out(
                rows, {"validation": VALIDATION_FRACTION}, _seed(self.random_state), y if is_classifier(self) else None
            )
        except DataError:
            raise ValueError(
                f"early_stopping holds out a tenth of the rows, but {len(y)} rows are too few: give validation data to "
                "fit, as eval_set=(X_val, y_val)"
            ) from None
        return training, held_out["validation"]

    @contextmanager
    def _job_on(self, *data: Any) -> Iterator[tuple[Job, Access]]:
        """Yield a job that reads data as `train` does, and the access to these data."""
        settings = {"standardize": not issparse(data[0])} | self._settings(data[0])
        data_keys = {"data", *DataSection.model_fields} - {"test", "validation"}
        data_settings = {key: value for key, value in settings.items() if key in data_keys}
        with _reraise_as_value_error():
            arguments = Arguments(Mlp(), {"source": data}, None, data_settings)
            yield arguments.in_this_process(), arguments.access


@dataclass(eq=False, repr=False)
class Classifier(ClassifierMixin, _Estimator):  # type: ignore[misc]
    """A classifier that can train on several processes.

    Example:
        >>> import paramserver as ps
        >>> X, y = [[1.0], [2.0], [8.0], [9.0]], ["small", "small", "large", "large"]
        >>> ps.Classifier(hidden=()).fit(X, y).predict([[0.0], [10.0]]).tolist()
        ['small', 'large']

    Args:
        hidden: sizes of the hidden layers; empty for a linear model (logistic regression).
        model: your own model, an object with the methods of `Model`. It replaces `hidden`, and gets the labels as
            0, 1, 2, …
        epochs: passes over the data. By default, linear models train to the minimum, and networks for about 3000
            steps, or with `early_stopping` until the score no longer rises.
        batch_size: rows per step; 0 means all rows.
        learning_rate: by default, one that suits the model and the optimizer.
        alpha: penalty on the squared weights, added to the sum of all losses, as in scikit-learn's `Ridge`.
        l2: the same penalty, but added to the mean loss.
        categories: numeric columns to treat as categories.
        ignore: columns to leave out, such as ids.
        standardize: scale each feature to mean 0 and variance 1. On by default, except for sparse features.
        missing: what to do with empty cells: `"error"`, `"drop"` the row, or use the `"mean"`.
        workers: number of worker processes. By default, short trainings run in this process. The result is the same.
        random_state: seed for the initial weights and the order of rows.
        warm_start: start each `fit` from the result of the previous one. The classes and categories stay the same.
        early_stopping: `fit` ends after this many validations in a row without a lower loss; 0: never. The model is
            validated after each epoch, on `eval_set` if given, or else on a held-out tenth of the rows.
        class_weight: weights by class, or `"balanced"`.
        settings: other keys of a job, such as `{"optimizer": "sgd", "mode": "async"}`.

    Attributes:
        classes_: the labels, shape (classes,), with the dtype of y, in the order of `predict_proba`.
        model_: the trained model, see `TrainedModel`, which can be saved without scikit-learn.
        loss_curve_: the training loss of each step.
        validation_scores_: a dict for each validation, with the epoch, the loss and other scores such as `accuracy`.
    """

    _linear_model = "logistic_regression"
    _output = "classes"

    class_weight: Any = None

    def partial_fit(self, X: Any, y: Any, classes: Any = None, sample_weight: Any = None) -> Self:
        """Train for one more epoch, on these rows. The first call fixes the classes, categories and scaling.

        The arrays are as for `fit`. `classes` lists all labels, shape (classes,).
        """
        start = self._trained
        if start is None and classes is None:
            raise ValueError("the first call of partial_fit needs classes, a list of all labels that can occur")
        x, y, weights = rows = self._partial_fit_rows(X, y, sample_weight)
        if start is None:
            self.classes_ = np.unique(classes)
            # Start from a model that has no parameters, but knows all classes and these rows' columns and scaling.
            with self._job_on(x, np.zeros(len(y)), weights) as (job, access):
                start = TrainedModel(Mlp(), job, read_encoding(job, access), {})
            start = start.with_classes(np.arange(len(self.classes_)))
        elif classes is not None and not np.array_equal(np.unique(classes), self.classes_):
            raise ValueError(f"classes are {classes}, but the first call had {self.classes_}")
        with without_method_note():
            return self._fit(rows, None, start, 1)

    def _fit(
        self, rows: _Rows, validation: _Rows | None, start: TrainedModel | None, epochs: float | None, **more: Any
    ) -> Self:
        x, y, weights = rows
        classes = np.unique(y) if start is None else self.classes_
        if len(classes) < 2:
            raise ValueError(f"y has only one class, {classes[0]!r}; at least 2 classes are expected")
        if unknown := y[~np.isin(y, classes)].tolist():
            raise ValueError(
                f"y has the label {unknown[0]!r}, which is not among the known classes {classes}: leave out such rows, "
                "or fit a new estimator"
            )
        rows = x, np.searchsorted(classes, y), weights
        if validation is not None:
            x_val, y_val, weights_val = validation
            if unknown := y_val[~np.isin(y_val, classes)].tolist():
                raise ValueError(f"eval_set has the label {unknown[0]!r}, which y does not have: leave out such rows")
            validation = x_val, np.searchsorted(classes, y_val), weights_val
        super()._fit(rows, validation, start, epochs, **more, **self._class_weight(classes))
        self.classes_ = classes
        self.model_ = self.model_.with_classes(classes)
        return self

    def _class_weight(self, classes: NDArray[Any]) -> dict[str, Any]:
        """Return the setting `class_weight` for the class numbers, which the model learns instead of the labels."""
        if self.class_weight is None:
            return {}
        if isinstance(self.class_weight, str):
            return {"class_weight": self.class_weight}
        return {"class_weight": dict(enumerate(compute_sample_weight(self.class_weight, classes).tolist()))}

    def predict(self, X: Any) -> NDArray[Any]:
        """Return the class of each row of X, shape (n,), with the dtype of `classes_`."""
        check_is_fitted(self)
        assert self._trained is not None
        return np.asarray(self.classes_[self._trained.predict(self._check_input(X, reset=False))])

    def predict_proba(self, X: Any) -> NDArray[Any]:
        """Return the probability of each class for each row of X, float32 or float64, shape (n, classes)."""
        check_is_fitted(self)
        return self.model_.predict_proba(self._check_input(X, reset=False))

    def decision_function(self, X: Any) -> NDArray[np.float64]:
        """Return the log-probabilities, float64, shape (n, classes), or for two classes the log-odds of the second,
        shape (n,)."""
        probabilities = self.predict_proba(X)
        # Clip the probabilities to avoid log(0).
        logs = np.log(np.maximum(probabilities, np.finfo(probabilities.dtype).tiny), dtype=np.float64)
        return np.asarray(logs[:, 1] - logs[:, 0] if len(self.classes_) == 2 else logs)


@dataclass(eq=False, repr=False)
class Regressor(RegressorMixin, _Estimator):  # type: ignore[misc]
    """A regressor that can train on several processes.

    The arguments are those of `Classifier`, without `class_weight`. With `hidden=()`, it is a linear regression.

    Example:
        >>> import numpy as np
        >>> import paramserver as ps
        >>> X = np.linspace(-1, 1, 40).reshape(40, 1)
        >>> y = 2 * X[:, 0] + 1
        >>> print(ps.Regressor(hidden=(), alpha=0).fit(X, y).predict([[3.0]]).round(2))
        [7.]

    Args:
        loss: `"squared"`, or `"poisson"` for counts. Your own `model` has its own loss.

    Attributes:
        model_: the trained model, see `TrainedModel`, which can be saved without scikit-learn.
        loss_curve_: the training loss of each step.
        validation_scores_: a dict for each validation, with the epoch, the loss, `rmse` and `r2`.
    """

    _linear_model = "linear_regression"
    _output = "value"

    loss: str = "squared"

    def _options(self) -> dict[str, Any] | None:
        options = super()._options()
        if options is None and self.loss != "squared":
            raise ValueError(f"loss = {self.loss!r} cannot be combined with model, which has its own loss")
        # Always pass the loss, or a warm start would inherit the earlier model's loss.
        return None if options is None else options | {"loss": self.loss}

    def _training_rows(self, x: Any, y: Any, weights: Any, reset: bool) -> _Rows:
        x, labels, weights = super()._training_rows(x, y, weights, reset)
        # A column stays a column, as in LinearRegression.
        return x, labels[:, None] if np.asarray(y).ndim == 2 else labels, weights

    def partial_fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Train for one more epoch, on these rows. The first call fixes the categories and the scaling.

        The arrays are as for `fit`.
        """
        with without_method_note():
            return self._fit(self._partial_fit_rows(X, y, sample_weight), None, self._trained, 1)

    def predict(self, X: Any) -> NDArray[Any]:
        """Return the value of each row of X, as floats of shape (n,), or (n, 1) if the labels were a column."""
        check_is_fitted(self)
        return self.model_.predict(self._check_input(X, reset=False))

    def _linear(self) -> tuple[NDArray[np.float64], Any]:
        weights, intercepts = super()._linear()
        # The intercept is a scalar, as in LinearRegression.
        return weights[0], intercepts[0]


@contextmanager
def _reraise_as_value_error() -> Iterator[None]:
    """Raise the error that scikit-learn expects for invalid data."""
    try:
        yield
    except RequestError as error:
        raise ValueError(str(error)) from error


def _check_labels(y: NDArray[Any]) -> None:
    """Refuse missing labels (None or NaN), even among strings."""
    labels: list[Any] = y.tolist() if y.dtype.kind in "Of" else []
    empty = [row for row, each in enumerate(labels) if each is None or each != each]
    if len(empty):
        raise ValueError(
            f"y is empty (NaN) in {len(empty)} of {len(y)} rows, such as row {empty[0]}: leave out these rows"
        )


def _masked_to_nan(values: Any) -> Any:
    """Replace the masked cells of a masked array with NaN, because scikit-learn ignores the mask."""
    return np.ma.filled(values.astype(np.float64), np.nan) if isinstance(values, np.ma.MaskedArray) else values


def _is_mixed(x: Any) -> bool:
    """Return whether x is a pandas or polars table with columns that are not numeric, or a pyarrow table."""
    if hasattr(x, "dtypes") and hasattr(x, "columns"):
        # polars dtypes have `is_numeric`, and pandas dtypes have numpy's `kind`.
        return not all(
            each.is_numeric() if hasattr(each, "is_numeric") else getattr(each, "kind", "O") in "biuf"
            for each in x.dtypes
        )
    return hasattr(x, "column_names")


def _seed(random_state: Any) -> int:
    """Return a seed for an integer, a numpy `RandomState` or None."""
    if random_state is None:
        return 0
    if isinstance(random_state, int | np.integer):
        return int(random_state)
    return int(random_state.randint(2**31))
