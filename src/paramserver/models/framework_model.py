"""The base class of PyTorch and JAX models, which get the user's data unconverted."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, NamedTuple, TypeGuard

import numpy as np
from numpy.typing import NDArray

from paramserver.models.arithmetic_sample import Sample
from paramserver.models.batches import Batch
from paramserver.models.examples import Examples
from paramserver.models.scores import Scores, accuracy, probabilistic, regression
from paramserver.wire.errors import ModelError
from paramserver.wire.tensors.embeddings import Keys

#: Number of examples that are evaluated or predicted at once.
EVALUATION_BLOCK_ROWS = 256


class PreparedBatch(NamedTuple):
    """A batch whose examples have been read. Reading them again might give others, which need other rows."""

    batch: Batch
    #: The inputs and the target of each part of the batch, in the form of the framework.
    parts: list[tuple[Any, Any]]
    #: The rows that the batch looks up, sorted and distinct, by embedding table.
    keys: dict[str, Keys]


class FrameworkModel(ABC):
    """A model that reads its examples itself, unless the data is a table; see `Batch.examples`."""

    @abstractmethod
    def init(self, rng: np.random.Generator, batch: Batch) -> dict[str, NDArray[Any]]:
        """Return copies of the current parameters. The rows of an embedding table may be a read-only view."""

    @abstractmethod
    def loss_and_grad(self, params: dict[str, NDArray[Any]], batch: Batch) -> tuple[float, dict[str, NDArray[Any]]]:
        """Return the mean loss of a batch in training mode, and its gradient."""

    @abstractmethod
    def examples(self, data: Any, has_targets: bool = True) -> Examples:
        """Convert data to examples. It may have any form that the framework's users pass to their own loops.

        Raises:
            DataError: if it is something else.
        """

    @abstractmethod
    def evaluate(self, params: dict[str, NDArray[Any]], batch: Batch) -> tuple[float, Scores]:
        """Return the mean loss of a batch of any size in evaluation mode, and the scores that its targets allow."""

    def has_custom_scores(self) -> bool:
        """Return whether `evaluate` also returns scores that the user's functions compute."""
        return False

    def sample(self) -> Sample | None:
        """Return a sample of the arithmetic on the model's device; see `sample_inputs`; None if numpy does it all."""
        return None

    def thread_settings(self) -> object:
        """Return the settings that the framework keeps for the calling thread, as a value that can be compared."""
        return None

    def classifies(self, batch: Batch) -> bool:
        """Return whether the targets are whole numbers."""
        return batch.kind == "classes"

    def last_denominator(self) -> tuple[float | None, str]:
        """Return the denominator of the last loss from `loss_and_grad`, and a reason to think that one is missing.

        The denominator is None if the loss has none. The reason is empty if there is no such doubt.
        """
        return None, ""

    def loss_without_gradient(self, _params: Any, _batch: Batch, /) -> tuple[float, float] | None:
        """Return the loss of a batch and the denominator that a step would use; None if they need no check."""
        return None

    def example_gradients(self, _params: Any, _singles: list[Batch], /) -> dict[str, NDArray[Any]] | None:
        """Return the stacked gradients of batches of one example; None if they must be computed one by one."""
        return None

    def prepare_evaluation(self, params: dict[str, NDArray[Any]], batch: Batch) -> PreparedBatch:
        """Read a batch, and find the embedding rows that its evaluation needs. Only models with tables have this."""
        raise NotImplementedError

    def evaluate_prepared(self, params: dict[str, NDArray[Any]], prepared: PreparedBatch) -> tuple[float, Scores]:
        """Return what `evaluate` returns. For each table, `params` has only the rows of `prepared.keys`."""
        raise NotImplementedError

    def description(self) -> dict[str, Any]:
        """Return, as plain data, what a saved model needs besides the user's code and the parameters."""
        return {}

    def restore(
        self, theta: dict[str, NDArray[Any]], _description: Mapping[str, Any], _seed: int, /
    ) -> dict[str, NDArray[Any]]:
        """Take over the saved values that are not trained, and return θ in the form that this model needs.

        The description and the seed are those of the model that was trained.

        Raises:
            ModelError: if the saved parameters do not fit this model.
        """
        return theta

    def whole_theta(self, theta: dict[str, NDArray[Any]], steps: int) -> dict[str, NDArray[Any]]:  # noqa: ARG002
        """Return the parameters after these steps, together with those that were not trained."""
        return theta


def reads_examples(model: object) -> TypeGuard[FrameworkModel]:
    """Return whether a model gets non-tabular data unconverted."""
    return isinstance(model, FrameworkModel)


def check_table_batch(batch: Batch) -> None:
    """Refuse rows of a table that a framework's model cannot take.

    Raises:
        ModelError: if they are sparse or have weights.
    """
    if not isinstance(batch.x, np.ndarray):
        raise ModelError(
            "the features are sparse, but PyTorch and JAX models get dense ones: use a DataFrame instead of a sparse "
            "matrix, and name columns with many categories in `hash`"
        )
    if batch.row_weights is not None:
        raise ModelError(
            "the rows have weights, which PyTorch and JAX models do not support: leave out weight and "
            "class_weight. To weight classes, use an argument of the loss, such as pos_weight"
        )


def blocks_of(batch: Batch, rows: int = EVALUATION_BLOCK_ROWS) -> list[Batch]:
    """Return the examples of a batch in parts of at most `rows`."""
    return [batch.part(slice(start, start + rows)) for start in range(0, batch.n, rows)]


def scores_of(target: NDArray[Any], predicted: NDArray[Any], probabilities: NDArray[Any] | None) -> Scores:
    """Return classification scores if the predictions are integers, otherwise rmse and r2.

    Args:
        target: shape (n, …).
        predicted: the same shape.
        probabilities: the class probabilities, shape (n, classes); None if unknown.
    """
    if not len(target):
        return Scores({})
    numbers = target.astype(np.int64) if predicted.dtype.kind in "biu" else None
    batch = Batch(np.empty((len(target), 0)), target.astype(np.float64), numbers=numbers)
    if numbers is None:
        return regression(predicted, batch)
    return accuracy(predicted, batch) | (Scores({}) if probabilities is None else probabilistic(probabilities, batch))
