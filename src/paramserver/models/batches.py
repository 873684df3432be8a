"""A batch of examples."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.models.examples import Examples
from paramserver.wire.errors import DataError


@dataclass(slots=True, eq=False)
class RowWeights:
    """The weights of a batch. `were_read` detects models that ignore them."""

    values: NDArray[Any]
    #: For validation and test rows: the factor that restores the original weights.
    unit: float = 1.0
    #: For training rows: how many independent examples a weight of 1 stands for. It is lower if weights differ.
    examples: float = 1.0
    were_read: bool = False


class HashedColumns(NamedTuple):
    """Which columns of a table hold keys, and which hold numbers."""

    #: In the order of `data.hash`.
    keys: list[int]
    numbers: list[int]
    number_names: list[str]


@dataclass(frozen=True, slots=True, eq=False)
class Batch:
    """The examples of one step.

    Attributes:
        x: the features in the job's dtype: shape (n, features), or that of the data, such as (n, 28, 28) for images.
            Dense, or `scipy.sparse.csr_array` for sparse data.
        y: the labels as in the data, or class numbers if the label is text, in the job's dtype. Shape (n,), or (n, k)
            if each example has k labels.
        classes: number of different labels in all training data; 0 if they are not classes, see `DatasetStats.classes`.
        numbers: the class number of each example, int64, with the shape of `y`; −1 for a label that training never
            saw. Without classes, the exact integer labels if `y` has rounded them. None if `y` has the same numbers.
            Models should use `labels`.
        kind: what the type of the labels implies: "classes", "values", or "unknown" if the user must decide.
        row_weights: see `weights`.
        place: seed of the job, shard and step; for a single example of a private job, also its row.
        total: number of rows of all training data, or the sum of their weights; 0 if the batch is all the data.
        label_scaling: mean and deviation of all training labels, if the job has `data.standardize_label`. `y` is then
            float64 and still has the labels as in the data, see `standardized`.
        examples: data that only the model can read; None for tabular data. If set, `x` holds the indices of the
            examples, int64, shape (n,), and `y` has no meaning.
        hashed: set only for a PyTorch module with `data.hash`. `x` is then dense and float64, which holds keys exactly.
        epoch: for a model's `learn`, the number of complete passes over the data before this batch.
        shards: for a model's `learn`, the number by which its changes are divided, in every mode. This is the number of
            shards if they are equally large.
        columns: for a model's `init`, the number of feature columns if the job has `data.hash`, and otherwise 1.
    """

    x: Any
    y: NDArray[Any]
    classes: int = 0
    numbers: NDArray[np.int64] | None = None
    kind: str = "classes"
    row_weights: RowWeights | None = None
    place: tuple[int, ...] = (0, 0, 0)
    total: float = 0
    examples: Examples | None = None
    label_scaling: tuple[float, float] | None = None
    hashed: HashedColumns | None = None
    epoch: int = 0
    shards: float = 1.0
    columns: int = 1

    def standardized(self) -> Batch:
        """Return the batch with the labels that a model learns: (y − mean) / deviation, in the job's dtype."""
        if self.label_scaling is None:
            return self
        mean, deviation = self.label_scaling
        return replace(self, y=((self.y - mean) / deviation).astype(self.x.dtype, copy=False), label_scaling=None)

    def part(self, rows: slice) -> Batch:
        """Return some of the examples of a batch that has no weights."""
        return replace(
            self, x=self.x[rows], y=self.y[rows], numbers=None if self.numbers is None else self.numbers[rows]
        )

    @property
    def flat(self) -> Any:
        """Return `x` with shape (n, features), even if the examples are images."""
        return self.x if self.x.ndim == 2 else self.x.reshape(self.x.shape[0], -1)

    @property
    def weights(self) -> NDArray[Any] | None:
        """Return the weight of each example, shape (n,), in the job's dtype; None without `data.weight`.

        Their mean over all rows of the data is 1, so the loss is the mean of weight times loss.
        """
        if self.row_weights is None:
            return None
        self.row_weights.were_read = True
        return self.row_weights.values

    @property
    def mean_label(self) -> NDArray[Any]:
        """Return the weighted mean of `y`, a float array of shape (1,). It is 0 if all weights are 0."""
        weights = self.weights
        if weights is not None and not weights.any():
            return np.zeros(1, self.y.dtype)
        mean = self.y.mean() if weights is None else np.average(self.y, weights=weights)
        return np.array([mean], self.y.dtype)

    @property
    def seed(self) -> int:
        """Return a seed for random numbers in this step, such as for dropout. It is the same on every worker."""
        return _seed_of(self.place)

    @property
    def n(self) -> int:
        """Return the number of examples."""
        return int(self.y.shape[0])

    @property
    def labels(self) -> NDArray[np.int64]:
        """Return the class numbers 0 … classes − 1, int64, with the shape of `y`, usually (n,).

        Class k is the k-th label in ascending order.

        Raises:
            DataError: if the batch has a label that is none of these classes.
        """
        if self.numbers is None:
            return np.asarray(np.maximum(self.y, 0), dtype=np.int64)
        if (self.numbers < 0).any():
            label = self.y[self.numbers < 0][0]
            raise DataError(f"label {label:g} is none of the {self.classes} classes that the model has learnt")
        return self.numbers

    @property
    def whole_labels(self) -> NDArray[np.int64]:
        """Return the targets for a model that predicts integers: int64, with the shape of `y`.

        These are the class numbers, −1 for a label that training never saw. If the data have no classes, these are the
        labels themselves, however large.
        """
        if self.numbers is not None:
            return self.numbers
        return self.labels if self.classes else self.y.astype(np.int64)


# A step of a PyTorch module asks for its seed several times.
@lru_cache(maxsize=64)
def _seed_of(place: tuple[int, ...]) -> int:
    return int(np.random.SeedSequence(place).generate_state(1, np.uint64)[0])
