"""One shard of a job's data: its statistics and batches."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from paramserver.data import open_source
from paramserver.data.encoding import Encoding, categories_in, log_unknown
from paramserver.data.source import Rows, Source
from paramserver.data.sparse import HASHED_FEATURES, Features, take_rows, with_features
from paramserver.data.tables.cells import Kind
from paramserver.data.tables.column_roles import TrainingColumns
from paramserver.data.user import session_objects
from paramserver.data.user.access import quote
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job import DataSection, Job
from paramserver.wire.labels import (
    MAX_CATEGORIES,
    MAX_CLASSES,
    class_numbers,
    distinct_labels,
    kind_of_labels,
    labels_of,
    listed,
    to_send,
)
from paramserver.wire.logs import warn_once
from paramserver.wire.moments import Moments
from paramserver.wire.notes import MAX_NOTES
from paramserver.worker.models import Model, classifies, load_model
from paramserver.worker.shards.batch_order import BatchOrder, batches_of
from paramserver.worker.shards.batches import Batch, RowWeights
from paramserver.worker.shards.example_shard import are_read_by_model, batch_of, open_examples
from paramserver.worker.shards.feature_moments import LARGE_SCALE, large_feature, moments
from paramserver.worker.shards.mapped_file import mapped_file
from paramserver.worker.shards.row_split import own_range

log = logging.getLogger(__name__)

#: Maximum number of features to standardise. The moments of more would not fit in a message.
MAX_STANDARDIZED = 1_000_000
#: Maximum number of column names that are sent.
MAX_COLUMNS = 10_000
#: A shard with more encoded values than this is encoded batch by batch, even if it is in memory.
MAX_ENCODED = 1 << 26
#: If there are text columns, the scale of the numbers is estimated from this many rows.
SCALE_ROWS = 10_000
#: A private model starts at zero and takes bounded steps, so it may never reach labels larger than this.
LARGE_PRIVATE_LABEL = 5.0


class Shard:
    """The rows of one shard. A batch depends only on the job, the data and the step.

    If the source is memory-mapped, x is converted batch by batch.

    Raises:
        DataError: if the rows are malformed, or the shard would be empty.
    """

    #: Made by `prepare`, since it may depend on the number of rows in all shards.
    order: BatchOrder

    def __init__(self, job: Job, shard: int, source: Source) -> None:
        rows = source.read_rows(*own_range(job.data, shard, source.rows))
        rows, notes = _complete_rows(rows, f"shard {shard}") if job.data.missing == "drop" else (rows, ())
        self.rows, self.features = rows.x.shape
        self._source = source
        self._notes = (*source.notes, *notes)
        self._data = job.data
        self._privacy = job.privacy
        self._needs_usual_labels = _needs_usual_labels(job, source.label_type)
        self._dtype = np.dtype(job.train.dtype)
        self._place = job.train.seed, shard
        self._x, self._weights = rows.x, rows.weights
        #: The file that x is mapped from; None if x is in memory.
        self.file = mapped_file(rows.x)
        #: The labels as the source has them, until the classes are known; then in the job's dtype.
        self._y = rows.y
        self._classes, self._kind, self._total = 0, "classes", 0.0
        #: See `Batch.numbers`.
        self._numbers: NDArray[np.int64] | None = None
        #: See `Source.categories`.
        self._categories = source.categories
        #: Applied batch by batch; None if x is already encoded.
        self._encoding: Encoding | None = None

    def stats(self, is_for_framework: bool = False) -> tuple[pb.ShardStats, Moments | None]:
        """Return the statistics of the shard, and the moments of its features if the job needs them.

        With `is_for_framework`, integer labels are not treated as classes: PyTorch and JAX models get them unchanged.

        Raises:
            DataError: if the job needs the mean of a feature that is not finite, or of too many features.
        """
        features, source = 0 if self.features == HASHED_FEATURES else self.features, self._source
        has_moments = self._data.needs_moments
        if has_moments and features > MAX_STANDARDIZED:
            raise DataError(
                f"the data have {features:,} features; data.standardize = true takes up to {MAX_STANDARDIZED:,}: set "
                "data.standardize = false"
            )
        names = self._names()
        label_type, labels = source.label_type, () if names else distinct_labels(self._y)
        if is_for_framework:
            label_type, labels = "float" if label_type == "float" else "whole", ()
        has_classes = bool(names) or label_type == "whole"
        found = self._moments() if has_moments else None
        return pb.ShardStats(
            shard=self._place[1],
            rows=self.rows,
            features=features,
            classes=len(names or labels),
            counts=found.count if found and isinstance(found.count, np.ndarray) else (),
            labels=to_send(labels),
            names=names,
            columns=source.columns if len(source.columns) <= MAX_COLUMNS else (),
            label=source.label,
            notes=(*self._notes, *self._unscaled(), *(() if has_classes else self._unscaled_label()))[:MAX_NOTES],
            sparse=not isinstance(self._x, np.ndarray),
            source_rows=0 if self._data.sites else source.rows,
            categories=self._category_stats(),
            dates=source.dates,
            label_type="" if names else label_type,
            weight=0.0 if self._weights is None else float(self._weights.sum(dtype=np.float64)),
        ), found

    def prepare(self, encoding: Encoding) -> None:
        """Apply the statistics of all shards. Must be called once, before the first batch."""
        stats = encoding.stats
        total = stats.rows or self._source.rows
        self.order = BatchOrder(*self._place, batches_of(self._data, self._place[1], self.rows, total))
        self._classes, self._kind, self._total = stats.classes, kind_of_labels(stats), _total(stats)
        self._y, self._numbers = labelled(self._y, self._source, stats, stats.labels, self._dtype)
        if self._weights is not None:
            self._weights = _normalised(self._weights, stats.rows, stats.weight, self._dtype)
        self._reorder_columns(stats.columns)
        if not isinstance(self._x, np.ndarray) and stats.features:
            self._x = with_features(self._x, stats.features)
        self._encoding = encoding if encoding.changes else None
        is_small = self.file is None and self.rows * encoding.width <= MAX_ENCODED
        if self.order.is_whole or is_small:
            self._x = _frozen(self._ready(self._x))
            self._encoding = None

    def _reorder_columns(self, names: Sequence[str]) -> None:
        """Bring the columns into the order that they have at the first site."""
        own = self._source.columns
        if own == tuple(names) or sorted(own) != sorted(names) or not isinstance(self._x, np.ndarray):
            return
        order = [own.index(name) for name in names]
        self._x = self._x[:, order]
        self._categories = {new: self._categories[old] for new, old in enumerate(order) if old in self._categories}

    def batch_of(self, rows: slice | NDArray[np.int64], step: int) -> Batch:
        """Return these rows of the shard as the batch of a step."""
        # A slice always means all rows. Do not apply it, because csr would make a copy.
        x = self._ready(self._x if isinstance(rows, slice) else take_rows(self._x, rows))
        return Batch(
            _shaped(x, self._source),
            self._y[rows],
            self._classes,
            None if self._numbers is None else self._numbers[rows],
            self._kind,
            None if self._weights is None else RowWeights(self._weights[rows]),
            (*self._place, step),
            self._total,
        )

    def _names(self) -> list[str]:
        """Return the names of the classes in these rows, if the label is text."""
        source = self._source
        if source.label_categories is None:
            return []
        names = [*categories_in(self._y, source.label_categories)]
        if len(names) > MAX_CLASSES:
            raise DataError(
                f"the label {source.label!r} is text with {len(names):,} different values; up to {MAX_CLASSES:,} "
                "classes are allowed. Name another column in `label`"
            )
        return names

    def _category_stats(self) -> list[pb.Categories]:
        found, x = [], self._x
        for column, categories in sorted(self._source.categories.items()):
            if not isinstance(x, np.ndarray):
                many, whole = len(categories) > self._data.max_categories, column in self._source.whole
                found.append(
                    pb.Categories(column=column, values=() if many else sorted(categories), many=many, whole=whole)
                )
                continue
            counts = categories_in(x[:, column], categories)
            if rest := len(counts) > MAX_CATEGORIES:
                counts = dict(sorted(sorted(counts.items(), key=lambda each: -each[1])[:MAX_CATEGORIES]))
            found.append(pb.Categories(column=column, values=counts, counts=counts.values(), rest=rest))
        return found

    def _moments(self) -> Moments:
        if self.features == HASHED_FEATURES:
            return moments(self._x[:, : len(self._source.columns)], self._weights)
        total, columns = moments(self._x, self._weights), list(self._source.categories)
        # Categories have no mean, and an empty cell is a category too.
        total.mean[columns] = total.m2[columns] = 0
        if not isinstance(total.count, int):
            total.count[columns] = self.rows if self._weights is None else self._weights.sum(dtype=np.float64)
        return total

    def _unscaled(self) -> tuple[str, ...]:
        """Return a warning if the features are too large to train on without scaling."""
        sample = self._x
        if isinstance(sample, np.ndarray) and (self._source.categories or self._data.missing == "mean"):
            sample = np.nan_to_num(sample[:SCALE_ROWS].astype(np.float64))
            sample[:, list(self._source.categories)] = 0
        column = None if self._data.standardize else large_feature(sample)
        if column is None:
            return ()
        advice = "scale it with public numbers, see docs/privacy.md" if self._privacy else "set standardize = true"
        return (
            f"{self._source.describe_column(column)} has large values, which make training slow or unstable: {advice}",
        )

    def _unscaled_label(self) -> tuple[str, ...]:
        """Return a warning if the model predicts values that are too large or too small to learn in usual steps."""
        if self._privacy:
            is_large = not self._privacy.classes and np.abs(self._y).mean() > LARGE_PRIVATE_LABEL
            note = "the label has large values, which clipped gradients learn slowly: scale it with public numbers"
            return (note,) if is_large else ()
        deviation = float(np.std(self._y, dtype=np.float64))
        if not self._needs_usual_labels or not deviation or 1 / LARGE_SCALE < deviation <= LARGE_SCALE:
            return ()
        size = "large" if deviation > 1 else "small"
        return (
            f"the label has {size} values, which most models learn slowly: divide it by its standard deviation first, "
            "or use Regressor, which does that",
        )

    def _ready(self, x: Features) -> Features:
        return _in_dtype(self._encoding.apply(x, self._categories) if self._encoding else x, self._dtype)


def _needs_usual_labels(job: Job, label_type: str) -> bool:
    """Return whether the model predicts values, and learns large ones slowly."""
    use, options = job.task.use, job.task.options
    loss = options.get("loss", "squared")
    if job.optimizer.searches or (use, loss) in (("linear_regression", "squared"), ("mlp", "poisson")):
        # In these cases the steps adapt to the scale of the labels.
        return False
    says_value = use == "linear_regression" or (
        use == "mlp" and (options.get("output") == "value" or loss != "squared")
    )
    return says_value or label_type == "float"


def open_data(job: Job, base: Path | None = None, learnt: pb.DatasetStats | None = None) -> Source:
    """Open the training data of a job. Do this once: it may call the user's function or scan a file.

    Args:
        job: the job.
        base: the directory for relative paths of the job.
        learnt: the columns of earlier data, if this data must be read in the same way.

    Raises:
        DataError: if the source is missing or malformed.
    """
    choice = column_choice(job.data) if learnt is None else known_columns(job, learnt)
    return open_source(job.data.source, job.data.label, base, **choice)


def column_choice(data: DataSection) -> dict[str, Any]:
    """Return which columns to read besides the label, as `open_source` takes it."""
    keys = ("hash", "features", "ignore", "categories", "numbers", "weight")
    return {key: getattr(data, key) for key in keys} | {"allow_missing": data.missing != "error"}


def known_columns(job: Job, stats: pb.DatasetStats) -> dict[str, Any]:
    """Return which columns to read from other data, so that it is read in the same way as the training data."""
    kinds: dict[int, Kind] = {each.column: "category" for each in stats.categories if stats.features}
    kinds |= dict.fromkeys(stats.dates, "date")
    known = TrainingColumns(tuple(stats.columns), stats.label, kinds, bool(stats.names), stats.features)
    return column_choice(job.data) | {"known": known}


def have_missing_values(x: Features) -> NDArray[np.bool_]:
    """Return which rows, dense or csr, have an empty cell: shape (n,)."""
    if isinstance(x, np.ndarray):
        return np.asarray(np.isnan(x).any(axis=1))
    found = np.zeros(x.shape[0], bool)
    # The row of an entry is the last that starts at or before it.
    found[np.searchsorted(x.indptr, np.flatnonzero(np.isnan(x.data)), side="right") - 1] = True
    return found


def _complete_rows(rows: Rows, where: str) -> tuple[Rows, tuple[str, ...]]:
    """Return the rows without an empty cell, and a note about the others."""
    is_incomplete = np.isnan(rows.y.reshape(len(rows.y), -1)).any(axis=1) | have_missing_values(rows.x)
    count = int(is_incomplete.sum())
    if not count:
        return rows, ()
    if count == len(is_incomplete):
        raise DataError(
            f'all {count} rows of {where} have an empty cell, so missing = "drop" leaves none: leave out the '
            'columns with the most empty cells (`ignore`), or use missing = "mean"'
        )
    note = f"rows with an empty cell are left out (for example {count} of {len(is_incomplete)} rows of {where})"
    return _chosen(rows, np.flatnonzero(~is_incomplete)), (note,)


def _with_weight(rows: Rows, where: str) -> Rows:
    """Return the rows without those of weight 0, which count like absent ones."""
    if rows.weights is None or rows.weights.all():
        return rows
    if not rows.weights.any():
        raise DataError(f"{where}: the weights of all rows are 0, so there is nothing to score")
    return _chosen(rows, np.flatnonzero(rows.weights))


def _chosen(rows: Rows, chosen: NDArray[np.int64]) -> Rows:
    return Rows(take_rows(rows.x, chosen), rows.y[chosen], None if rows.weights is None else rows.weights[chosen])


def labelled(
    y: NDArray[Any], source: Source, stats: pb.DatasetStats, known: Sequence[int], dtype: np.dtype[Any]
) -> tuple[NDArray[Any], NDArray[np.int64] | None]:
    """Return the labels in the job's dtype, and `Batch.numbers`; `known` lists the labels of the classes.

    Raises:
        DataError: if a label is missing, or labels are text here but numbers in the training data, or vice versa.
    """
    if np.isnan(y).any():
        row = int(np.flatnonzero(np.isnan(y.reshape(len(y), -1)).any(axis=1))[0])
        raise DataError(
            f"the label {source.label!r} is empty in {np.isnan(y).sum()} rows, such as row {row}: leave such rows out, "
            'for example with missing = "drop"'
        )
    if (source.label_categories is not None) != bool(stats.names):
        here, before = ("text", "numbers") if not stats.names else ("numbers", "text")
        raise DataError(f"the label {source.label!r} is {here}, but {before} in the training data")
    if source.label_categories is not None:
        known_names = {name: number for number, name in enumerate(stats.names)}
        places = np.array([known_names.get(name, -1) for name in source.label_categories], np.int64)
        found = places[y.astype(np.int64)]
        return _frozen(found.astype(dtype)), _frozen(found) if (found < 0).any() else None
    labels = _frozen(np.array(_in_dtype(y, dtype)))
    if not known and stats.classes and y.ndim == 1 and (y >= stats.classes).any():
        # The classes are 0, 1, 2, …, but there may be new labels if the job starts from an earlier model.
        known = labels_of(stats)
    numbers = class_numbers(y, known) if known and y.ndim == 1 else _exact(y, labels)
    return labels, None if numbers is None else _frozen(numbers)


def _total(stats: pb.DatasetStats) -> float:
    """Return `Batch.total`. Tiny weights, such as inverse variances, must not make the penalty large."""
    return max(1.0, stats.weight) if stats.weight else stats.rows


def _exact(y: NDArray[Any], rounded: NDArray[Any]) -> NDArray[np.int64] | None:
    """Return integer labels as int64 if the job's dtype has rounded any of them; otherwise None."""
    with np.errstate(invalid="ignore"):
        is_exact = (rounded.astype(y.dtype) == y).all()
    if is_exact or (y % 1 > 0).any():
        return None
    return y.astype(np.int64)


def _normalised(weights: NDArray[Any], rows: int, total: float, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return weights whose mean over all `rows` of the data is 1, if their sum is `total`."""
    if not total:
        raise DataError("data.weight: the weights of all rows are 0, so there is nothing to learn")
    normalised: NDArray[Any] = _frozen((weights * (rows / total)).astype(dtype))
    return normalised


def _shaped(x: Features, source: Source) -> Features:
    """Return examples in the shape that they have in the source."""
    return x.reshape(len(x), *source.shape) if source.shape else x


def open_test(
    job: Job,
    encoding: Encoding,
    base: Path | None = None,
    key: Literal["test", "validation"] = "test",
    model: Model | None = None,
) -> Batch:
    """Return `data.test` as one batch, see `read_test`.

    `key` names the source in the job's data section. `model` is the job's model, if it is already loaded.

    Raises:
        DataError: if the job has no such data, or they do not match the training data.
    """
    name: str = getattr(job.data, key)
    stats = encoding.stats
    if not name:
        raise DataError(f"the job has no data.{key} to evaluate on")
    model = model or load_model(job.task.use, job.task.options, base)
    if are_read_by_model(stats):
        if (examples := open_examples(job, name, model, base)) is None:
            raise DataError(f"{name} is a table, but the training data are not: give both in the same form")
        return batch_of(examples, np.arange(len(examples)), job)
    source = open_source(name, _test_label(job, key), base, **known_columns(job, stats))
    return read_test(job, source, name.removeprefix(session_objects.PREFIX), encoding, model)


def read_test(job: Job, source: Source, name: str, encoding: Encoding, model: Model) -> Batch:
    """Return the rows of a source with labels as one batch, encoded like the training data. Rows that do not count are
    left out: those of weight 0, and with `data.missing = "drop"` those with an empty cell.

    Raises:
        DataError: if they do not match the training data; `name` is what the message calls them.
    """
    stats, dtype = encoding.stats, np.dtype(job.train.dtype)
    rows = _with_weight(source.read_rows(0, source.rows), name)
    if rows.weights is None and job.data.weight:
        missing = f"there is no column {job.data.weight!r} with weights, so all rows count alike"
        warn_once(log, f"{Path(name).name}: {missing}")
    if job.data.missing == "drop":
        rows, _ = _complete_rows(rows, name)
    log_unknown(encoding.unknown(rows.x, source.categories))
    known = () if stats.names else labels_of(stats)
    y, numbers = labelled(rows.y, source, stats, known, dtype)
    x, weights = features_of(rows.x, source, encoding, job, name), None
    if rows.weights is not None:
        weights = RowWeights(_normalised(rows.weights, len(y), float(rows.weights.sum(dtype=np.float64)), dtype))
    batch = Batch(x, y, stats.classes, numbers, kind_of_labels(stats), weights, total=_total(stats))
    unseen = y[:0] if numbers is None or not stats.classes else np.flatnonzero(numbers < 0)
    if unseen.size and classifies(model, batch):
        raise _unseen(name, rows.y, unseen, source, stats)
    return batch


def features_of(x: Features, source: Source, encoding: Encoding, job: Job, name: str) -> Features:
    """Return the features of rows of test or new data, as the model of the job sees them; `name` is for errors.

    Raises:
        DataError: if they have another number of columns than the training data.
    """
    count = encoding.stats.features
    if not isinstance(x, np.ndarray):
        x = with_features(x, count)
    elif x.shape[1] != count:
        raise DataError(f"{name}: {x.shape[1]} features, but training has {count}")
    return _shaped(_in_dtype(encoding.apply(x, source.categories), np.dtype(job.train.dtype)), source)


def _unseen(name: str, y: NDArray[Any], unseen: NDArray[Any], source: Source, stats: pb.DatasetStats) -> DataError:
    first = y[unseen[0]]
    if source.label_categories is not None:
        found, known = repr(source.label_categories[int(first)]), ", ".join(map(repr, stats.names[:10]))
    else:
        found, known = f"{first:g}", listed(labels_of(stats))
    return DataError(
        f"{name}: training has the classes {known}, but {unseen.size} rows have others, such as {found}: leave out "
        "these rows, or add such rows to the training data"
    )


def _test_label(job: Job, key: str) -> str:
    """Return the label setting for the test data: `data.label`, or empty if that names a file."""
    label, name = job.data.label, getattr(job.data, key)
    if label.endswith(".npy") and name.endswith(".npy"):
        raise DataError(
            f"data.label = {label!r} labels the training rows; data.{key} = {name!r} has "
            "none: save it as .npz with x and y, or as .npy with the label as its last column"
        )
    return "" if label.endswith(".npy") or "idx1" in label else label


def _in_dtype(values: Features, dtype: np.dtype[Any]) -> Features:
    """Return features or labels in the job's dtype, and refuse a value that is too large for it."""
    is_dense = isinstance(values, np.ndarray)
    try:
        with np.errstate(over="raise"):
            return np.ascontiguousarray(values, dtype) if is_dense else values.astype(dtype, copy=False)
    except FloatingPointError:
        largest = float(np.nanmax(np.abs(values if is_dense else values.data)))
        raise DataError(
            f'the data have the value {quote(largest)}, which is too large for {dtype}: set train.dtype = "float64", '
            "or scale it"
        ) from None


def _frozen(array: Features) -> Features:
    # A model that changes its batch in place would change all later steps.
    (array if isinstance(array, np.ndarray) else array.data).flags.writeable = False
    return array
