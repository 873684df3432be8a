"""Converts the columns of the data to the features that a model gets.

A column of numbers or dates is one feature. A missing value gets the mean of its column, and the job may standardise
the numbers.

A column of categories is one-hot encoded: each category becomes a feature, which is 1 in its rows and 0 in all others.
If there are too many categories, rare and unseen ones share one "other" feature.
Otherwise, an unseen category is encoded as all zeros, see `category_weights`. If the job allows many features and most
of them are 0, the rows are sparse.

With `data.hash`, the rows are sparse: a category is a feature whose number is its key, see `columns.hashing`. A
PyTorch module gets the keys themselves instead, in dense rows.

The means and the categories are computed over all shards. Test data and new rows are encoded in the same way.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import HashedColumns
from paramserver.models.loading.error_text import safe_repr
from paramserver.tabular.sparse import HASHED_FEATURES, Features, mapped_csr
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import DataSection
from paramserver.wire.statistics.labels import FEW_CATEGORIES
from paramserver.wire.statistics.moments import Moments

log = logging.getLogger(__name__)

#: Sparse rows are faster above this ratio of features to columns.
SPARSE_RATIO_THRESHOLD = 5
#: Rows that are encoded together, so that they stay in the cache.
BLOCK_ROWS = 1 << 13
#: Beside hashed columns, standardised numbers are clipped to this many deviations. Otherwise one huge count, or a date
#: long after the training data, would outweigh all ids of its row.
MAX_DEVIATIONS = 3.0


@dataclass(frozen=True, slots=True, eq=False)
class Standardizer:
    """Replaces every feature by (x − mean) / std. A constant feature keeps its scale.

    Sparse x is scaled but not centred: centring would make it dense.
    """

    #: float64, shape (features,).
    mean: NDArray[np.float64]
    #: float64, shape (features,), never 0.
    std: NDArray[np.float64]

    @classmethod
    def from_moments(cls, total: Moments) -> Standardizer:
        """Return the transformation for data with these moments."""
        std = total.std
        return cls(total.mean, np.where(std == 0, 1.0, std))

    def apply(self, x: Features) -> Features:
        """Return `x`, shape (n, features), standardised in float64."""
        if isinstance(x, np.ndarray):
            shifted = x - self.mean
            return np.divide(shifted, self.std, out=shifted)
        return mapped_csr(x.data / self.std[x.indices], x.indices, x.indptr, x.shape[1])


class OneHotColumn(NamedTuple):
    """A column of categories, after encoding."""

    #: In every training row, exactly one of them is 1.
    features: slice
    #: Each feature's share of the training rows, float64; empty if unseen categories have a feature of their own.
    shares: NDArray[np.float64]


class Encoding:
    """The encoding of a job's data.

    Args:
        data: how the job treats missing values and numbers.
        stats: the columns of the data.
        scaling: mean and deviation of every column, if the job needs them.
    """

    def __init__(self, data: DataSection, stats: pb.DatasetStats, scaling: Standardizer | None = None) -> None:
        self.stats = stats
        #: Mean and deviation of every column; None if the job does not need them.
        self.scaling = scaling
        self.is_hashed = bool(stats.layout.hashed)
        #: The columns of dense rows with keys; None if the features are anything else.
        self.hashed_columns = _hashed_columns(stats) if self.is_hashed and not stats.sparse else None
        self._categories = {each.column: each for each in stats.categories if not self.is_hashed}
        # List the numeric columns only if there are categories: for sparse data, the list might not fit in memory.
        self._numeric_columns = np.delete(np.arange(stats.features if self._categories else 0), [*self._categories])
        #: Column i becomes the features `starts[i]:starts[i + 1]`.
        self._starts = np.cumsum([0, *map(self._feature_count, range(stats.features))]) if self._categories else None
        allows_many = data.max_categories > FEW_CATEGORIES
        self._is_sparse = (
            allows_many and bool(self._categories) and self.features > SPARSE_RATIO_THRESHOLD * stats.features
        )
        self._means: NDArray[np.float64] | None = None
        self._standardizer: Standardizer | None = None
        #: The `mean` and `deviation` of the columns, as shown and saved. Each is present only if the job uses it.
        self.scaling_tensors: dict[str, NDArray[np.float64]] = {}
        if scaling is not None:
            self._means = scaling.mean if data.missing == "mean" else None
            # A sparse matrix was scaled but not centred, so dense rows must not be centred either.
            centring = 0.0 if stats.sparse and not self.is_hashed else 1.0
            centre = scaling.mean * centring
            self._standardizer = Standardizer(centre, scaling.std) if data.standardize else None
            self.scaling_tensors = {"mean": centre} | ({"deviation": scaling.std} if data.standardize else {})
        #: For each text column: the list of categories in the last call of `apply`, and the feature of each.
        self._feature_cache: dict[int, tuple[Sequence[str], NDArray[np.int64]]] = {}

    @classmethod
    def from_moments(cls, data: DataSection, stats: pb.DatasetStats, moments: Moments | None) -> Encoding:
        """Return the encoding for the dataset statistics, as the server sends them to workers."""
        return cls(data, stats, None if moments is None else Standardizer.from_moments(moments))

    @property
    def changes(self) -> bool:
        """Whether the features differ from the columns."""
        return self.is_hashed or bool(self._categories) or self._means is not None or self._standardizer is not None

    @property
    def features(self) -> int:
        """The number of features that a model gets."""
        return int(self.stats.features if self._starts is None else self._starts[-1])

    @property
    def width(self) -> int:
        """The number of values that a row of dense data takes in memory."""
        if self.is_hashed:
            return len(self.stats.columns)
        return int(self.stats.features) if self._is_sparse else self.features

    @cached_property
    def one_hot_columns(self) -> list[OneHotColumn]:
        """The text columns, unless they are hashed."""
        starts = self._starts
        if starts is None:
            return []
        return [
            OneHotColumn(slice(*starts[column : column + 2]), np.array(categories.shares))
            for column, categories in self._categories.items()
        ]

    def dtype_of_features(self, dtype: np.dtype[Any]) -> np.dtype[Any]:
        """Return the dtype of `Batch.x` in a job with this dtype."""
        return dtype if self.hashed_columns is None else np.dtype(np.float64)

    def scales(self) -> Standardizer:
        """Return the mean and the deviation by which each feature was scaled: 0 and 1 if it was not."""
        scales = Standardizer(np.zeros(self.features), np.ones(self.features))
        if self._standardizer is not None:
            columns = slice(None) if self._starts is None else self._numeric_columns
            features = slice(None) if self._starts is None else self._starts[columns]
            scales.mean[features] = self._standardizer.mean[columns]
            scales.std[features] = self._standardizer.std[columns]
        return scales

    def feature_names(self, columns: Sequence[str] = ()) -> list[str]:
        """Return the names of the features, such as `age` and `city=Graz`; [] if the columns are unnamed.

        `columns` replaces the names of the columns.
        """
        names: list[str] = []
        for column, name in enumerate(columns or self.stats.columns):
            if (categories := self._categories.get(column)) is not None:
                names += [f"{name}={value}" for value in categories.values]
                if categories.rest:
                    names.append(f"{name}: other")
            else:
                names.append(name)
        return names

    def apply(self, x: Features, categories: Mapping[int, Sequence[str]] = MappingProxyType({})) -> Features:
        """Return the features for rows of a source, in float64 if they differ from the columns.

        Args:
            x: the columns, shape (n, columns), dense or csr.
            categories: the `Source.categories` of the source.
        """
        if self.is_hashed:
            return self._hashed_features(x)
        if self._standardizer is not None and not self.stats.sparse and not isinstance(x, np.ndarray):
            # Densify the rows, so that they are centred as the dense training data was.
            x = x.toarray()
        if self._starts is None:
            return self._impute_and_scale(x)
        by_code = {column: self._features_by_code(column, categories[column]) for column in self._categories}
        blocks = [slice(start, start + BLOCK_ROWS) for start in range(0, len(x), BLOCK_ROWS)]
        if self._is_sparse:
            return self._sparse_features(x, by_code, blocks)
        features = np.zeros((len(x), self._starts[-1]))
        for block in blocks:
            scaled = self._impute_and_scale(x[block])
            into = features[block]
            # Copy column by column, which is faster than one assignment for all columns.
            for column in self._numeric_columns.tolist():
                into[:, self._starts[column]] = scaled[:, column]
            for column, feature_of in by_code.items():
                chosen = feature_of[_codes_to_indices(x[block, column])]
                rows = np.flatnonzero(chosen >= 0)
                into[rows, chosen[rows]] = 1
        return features

    def _hashed_features(self, x: NDArray[np.float64]) -> Features:
        """Return the features as csr, in which the key of a number is its column, or dense for `hashed_columns`."""
        columns = np.delete(np.arange(x.shape[1]), [each.column for each in self.stats.categories])
        numbers = x[:, columns]
        if self._means is not None:
            numbers = _impute_means(numbers, self._means[columns])
        if self._standardizer is not None:
            numbers = Standardizer(self._standardizer.mean[columns], self._standardizer.std[columns]).apply(numbers)
            np.clip(numbers, -MAX_DEVIATIONS, MAX_DEVIATIONS, out=numbers)
        values = np.ones(x.shape) if self.hashed_columns is None else x.copy()
        values[:, columns] = numbers
        if self.hashed_columns is not None:
            return values
        # The numbers may not fit in an integer, but they are replaced next.
        with np.errstate(invalid="ignore"):
            keys = x.astype(np.int64)
        keys[:, columns] = columns
        starts = np.arange(len(x) + 1, dtype=np.int64) * x.shape[1]
        return mapped_csr(values.ravel(), keys.ravel(), starts, HASHED_FEATURES)

    def _impute_and_scale(self, x: Features) -> Features:
        """Return the columns with missing values filled in and numbers scaled."""
        filled = x if self._means is None else _impute_means(x, self._means)
        return filled if self._standardizer is None else self._standardizer.apply(filled)

    def _sparse_features(
        self, x: Features, by_code: Mapping[int, NDArray[np.int64]], blocks: Sequence[slice]
    ) -> Features:
        """Return the features as csr, with one entry for each column."""
        assert self._starts is not None
        values = np.empty(x.shape)
        features = np.empty(x.shape, np.int32)
        for block in blocks:
            values[block] = self._impute_and_scale(x[block])
            features[block] = self._starts[:-1]
            for column, feature_of in by_code.items():
                chosen = feature_of[_codes_to_indices(x[block, column])]
                values[block, column] = chosen >= 0
                features[block, column] = np.where(chosen < 0, self._starts[column], chosen)
        starts = np.arange(len(x) + 1, dtype=np.int64) * x.shape[1]
        return mapped_csr(values.ravel(), features.ravel(), starts, self.features)

    def unknown(self, x: Features, categories: Mapping[int, Sequence[str]]) -> Counter[tuple[str, str]]:
        """Count the rows whose category has no feature, by column and category; arguments as in `apply`."""
        counts = Counter[tuple[str, str]]()
        if not isinstance(x, np.ndarray):
            return counts
        for column in self._categories:
            is_unknown = self._features_by_code(column, categories[column])[_codes_to_indices(x[:, column])] < 0
            name = self.stats.columns[column] if self.stats.columns else str(column)
            for category, count in count_categories(x[is_unknown, column], categories[column]).items():
                counts[name, category] += count
        return counts

    def _feature_count(self, column: int) -> int:
        categories = self._categories.get(column)
        if categories is None:
            return 1
        return len(categories.values) + (1 if categories.rest else 0)

    def _features_by_code(self, column: int, categories: Sequence[str]) -> NDArray[np.int64]:
        """Return the feature of each category of a source, or −1 if it is unknown. The last is for missing values."""
        cached_categories, features = self._feature_cache.get(column, (None, np.empty(0, np.int64)))
        if cached_categories is not categories:
            assert self._starts is not None
            described = self._categories[column]
            order = {category: code for code, category in enumerate(described.values)}
            unknown = len(order) if described.rest else -1
            codes = np.array([order.get(category, unknown) for category in [*categories, ""]], np.int64)
            features = np.where(codes < 0, -1, codes + self._starts[column])
            self._feature_cache[column] = categories, features
        return features


def _hashed_columns(stats: pb.DatasetStats) -> HashedColumns:
    keys = [*stats.layout.hashed]
    numbers = sorted({*range(len(stats.columns))} - {*keys})
    return HashedColumns(keys, numbers, [stats.columns[column] for column in numbers])


def add_unknown_categories(total: Counter[tuple[str, str]], block: Counter[tuple[str, str]]) -> None:
    """Add the result of `Encoding.unknown` to a total. To bound the memory, one category stands for each column."""
    examples = dict(total.keys())
    for (name, category), count in block.items():
        example = examples.setdefault(name, category)
        total[name, example] += count


def warn_of_unknown_categories(unknown: Counter[tuple[str, str]]) -> None:
    """Tell the user about categories that the training data did not have, once for each column."""
    for name in dict.fromkeys(name for name, _ in unknown):
        counts = {category: count for (each, category), count in unknown.items() if each == name}
        log.warning(
            "column %r: %d of the rows have a category that the training data did not have, such as %s. Built-in "
            "models use the column's average effect for them",
            name,
            sum(counts.values()),
            safe_repr(next(iter(counts))),
        )


def _impute_means(x: Features, means: NDArray[np.float64]) -> Features:
    """Return rows, dense or csr, with each missing value replaced by its column's mean."""
    if isinstance(x, np.ndarray):
        return np.where(np.isnan(x), means, x)
    return mapped_csr(np.where(np.isnan(x.data), means[x.indices], x.data), x.indices, x.indptr, x.shape[1])


def count_categories(codes: NDArray[np.float64], categories: Sequence[str]) -> dict[str, int]:
    """Return the distinct categories of some rows in ascending order, with their row counts.

    Args:
        codes: the index of each row's category in `categories`, NaN if missing, which counts as the category "".
        categories: a list of `Source.categories`.
    """
    distinct, counts = np.unique(_codes_to_indices(codes), return_counts=True)
    names = (categories[code] if code >= 0 else "" for code in distinct.tolist())
    return dict(sorted(zip(names, counts.tolist(), strict=True)))


def _codes_to_indices(codes: NDArray[np.float64]) -> NDArray[np.int64]:
    """Return codes as integers. A missing value gets −1, the index of the last element."""
    return np.where(np.isnan(codes), -1, codes).astype(np.int64)
