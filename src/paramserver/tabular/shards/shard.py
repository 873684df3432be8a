"""One shard of a table: its rows, and the batches that are made from them."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch, HashedColumns, RowWeights
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.readers.formats import DataReader
from paramserver.tabular.recipes import DENSE_MODELS
from paramserver.tabular.selection import Selection, label_blocks
from paramserver.tabular.shards.conversion import (
    batch_labels,
    cast_checked,
    in_source_shape,
    make_read_only,
    normalised_weights,
    total_weight,
    usable_rows,
    weighted_by_class,
)
from paramserver.tabular.shards.label_statistics import class_factors, examples_per_weight, label_scaling
from paramserver.tabular.shards.sorted_rows import UNEVEN_WINDOWS_NOTE, summarize_labels
from paramserver.tabular.shards.statistics import statistics_of
from paramserver.tabular.source import SelectedRows, SharedSource
from paramserver.tabular.sparse import Features, mapped_csr, with_features
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import Job
from paramserver.wire.statistics.label_skew import labels_differ
from paramserver.wire.statistics.labels import (
    kind_of_labels,
)
from paramserver.wire.statistics.moments import Moments
from paramserver.worker.data.batch_order import BatchOrder, batches_of, select_shard_rows
from paramserver.worker.data.shuffle import EpochShuffle, count_windows

#: A shard with more encoded values than this is encoded batch by batch, even if it is in memory.
MAX_ENCODED_VALUES = 1 << 26
#: A full batch with more encoded values than this is computed in blocks.
MAX_FULL_BATCH_VALUES = 1 << 23
#: A block of a full batch has about this many values, so that it stays in the processor's cache.
FULL_BATCH_BLOCK_VALUES = 1 << 17
#: A block's row count is a multiple of this number, because rounding in BLAS can depend on the alignment in memory.
_ROW_MULTIPLE = 256


class _Targets(NamedTuple):
    """The labels, class numbers and weights of some rows, as in a `Batch`."""

    y: NDArray[Any]
    numbers: NDArray[np.int64] | None
    weights: NDArray[Any] | None


class Shard:
    """The rows of one shard. A batch depends only on the job, the data and the step.

    If the source is large and memory-mapped, its rows stay on the disk and are converted batch by batch.

    Args:
        job: the job.
        shard: the number of the shard.
        part: the source of its rows, which other shards may share.

    Raises:
        DataError: if the rows are malformed, or the shard would be empty.
    """

    #: The order of the batches. `prepare` sets it, since it may depend on the number of rows in all shards.
    order: BatchOrder
    #: See `OpenShard`.
    full_batch_blocks: Sequence[slice] = ()

    def __init__(self, job: Job, shard: int, part: SharedSource) -> None:
        source = part.source
        rows = source.select(_own_rows(job, part))
        where = partial(_describe_shard, job, shard, part)
        rows, self._dropped_row_count = usable_rows(rows, job.data.missing, where)
        self.rows = len(rows.x)
        #: The number of shards that are made from the same source.
        self.sharers = part.sharers
        self._job = job
        self._data = job.data
        self._source = source
        self._dtype = np.dtype(job.train.dtype)
        self._seed = job.train.seed
        self._number = shard
        self._x = rows.x
        #: The raw labels and weights.
        self._y = rows.y
        self._weights = rows.weights
        self._windows = count_windows(self.rows, rows.x.stored_values)
        #: The file that x is mapped from; None if x is in memory.
        self.file = mapped_file(rows.x.matrix)

        self._stats = pb.DatasetStats()
        self._kind = "classes"
        self._total = 0.0
        self._label_scaling: tuple[float, float] | None = None
        #: With `data.class_weight`: the factor of each class.
        self._class_factors: NDArray[np.float64] | None = None
        #: The sum of the weights in all shards, including these factors.
        self._weight_sum = 0.0
        self._examples_per_weight = 1.0
        #: The targets of all rows; None if they are converted batch by batch.
        self._targets: _Targets | None = None
        #: The categories of each text column, by its column number in the dataset statistics.
        self._categories = source.categories
        #: Rearranges the columns to match the dataset statistics; None if they match already.
        self._align: Callable[[Features], Features] | None = None
        #: The encoding that is applied to each batch; None if x is already encoded.
        self._encoding: Encoding | None = None
        self._features_dtype = self._dtype
        self._hashed: HashedColumns | None = None

    def stats(self, is_for_framework: bool = False) -> tuple[pb.ShardStats, Moments | None]:
        """Return the statistics and the moments of the shard, see `statistics_of`. Call this before `prepare`."""
        rows = SelectedRows(self._x, self._y, self._weights)
        stats, moments = statistics_of(self._job, self._source, rows, is_for_framework)
        stats.shard = self._number
        stats.left_out_rows = self._dropped_row_count
        are_classes = bool(stats.classes) or stats.label_type == "whole"
        if self.sharers < self._data.shards:
            blocks = (self._y[block] for block in label_blocks(self.rows))
            stats.label_summary.CopyFrom(summarize_labels(blocks, self._source.label_categories, are_classes))
        elif not self._data.sites:
            stats.source_rows = self._source.rows
        if self._has_uneven_windows(are_classes):
            stats.notes.insert(0, UNEVEN_WINDOWS_NOTE)
        return stats, moments

    def _has_uneven_windows(self, are_classes: bool) -> bool:
        if self._windows == 1 or self._y.ndim > 1 or not self._data.batch_size or self._job.privacy is not None:
            return False
        shuffle = EpochShuffle(self._seed, self._number, 0, self.rows, self._windows)
        summaries = []
        for window in range(self._windows):
            y = np.concatenate([self._y[block] for block in shuffle.blocks_of(window)])
            summaries.append(summarize_labels([y], self._source.label_categories, are_classes))
        return labels_differ(summaries)

    def prepare(self, encoding: Encoding) -> None:
        """Apply the statistics of all shards. Must be called once, before the first batch."""
        stats = self._stats = encoding.stats
        batches = batches_of(self._data, self._number, self.rows, stats.rows or self._source.rows)
        read_ahead = None if self.file is None else self._x.read_ahead
        self.order = BatchOrder(self._seed, self._number, batches, self._windows, read_ahead)
        self._prepare_targets()
        self._prepare_columns()
        self._encoding = encoding if encoding.changes else None
        self._features_dtype = encoding.dtype_of_features(self._dtype)
        self._hashed = encoding.hashed_columns
        encoded_values = self.rows * encoding.width if self._x.is_dense else self._x.stored_values
        # The loss of a custom model may not be a mean over the rows.
        may_split = self._job.task.use in DENSE_MODELS and not self._job.train.uses_local_steps
        if self.order.is_whole and may_split and encoded_values > MAX_FULL_BATCH_VALUES:
            # Each block has a gradient for all features, so it should have at least as many values.
            block_values = max(FULL_BATCH_BLOCK_VALUES, encoding.features)
            step = _ROW_MULTIPLE * math.ceil(self.rows * block_values / encoded_values / _ROW_MULTIPLE)
            self.full_batch_blocks = [slice(start, start + step) for start in range(0, self.rows, step)]
        is_small = self.file is None and encoded_values <= MAX_ENCODED_VALUES
        needs_conversion = encoding.changes or self._x.matrix.dtype != self._dtype
        if (self.order.is_whole and not self.full_batch_blocks) or (is_small and needs_conversion):
            self._x = Selection(make_read_only(self._encode(self._x.read())))
            self._align = None
            self._encoding = None

    def _prepare_targets(self) -> None:
        stats = self._stats
        self._kind = kind_of_labels(stats)
        self._total = total_weight(stats)
        self._label_scaling = label_scaling(stats)
        self._weight_sum = stats.weight
        if self._data.class_weight:
            self._class_factors, self._weight_sum = class_factors(self._data, stats)
            self._total = max(1.0, self._weight_sum)
        self._examples_per_weight = examples_per_weight(stats, self._class_factors, self._weight_sum)
        if self._windows == 1 or self.file is None:
            self._targets = self._targets_of(slice(None))

    def _prepare_columns(self) -> None:
        """Match the columns of the first site, or the first index and the number of features of all svmlight files."""
        names = tuple(self._stats.columns)
        local_names = self._source.columns
        features = self._stats.features
        if self._x.is_dense:
            if local_names != names and sorted(local_names) == sorted(names):
                order = [local_names.index(name) for name in names]
                self._align = lambda x: x[:, order]
                self._categories = {
                    new: self._categories[old] for new, old in enumerate(order) if old in self._categories
                }
            # A text column that is empty in this shard may not have been recognised.
            self._categories = {each.column: self._categories.get(each.column, ()) for each in self._stats.categories}
        elif features:
            self._x = Selection(with_features(self._x.matrix, features), self._x.rows)
            if (local_names, names) == (("1",), ("0",)):
                self._align = lambda x: mapped_csr(x.data, x.indices + 1, x.indptr, features)

    def batch_of(self, rows: slice | NDArray[np.int64], step: int) -> Batch:
        """Return these rows of the shard as the batch of a step."""
        x = self._encode(
            self._x.read(rows.start or 0, rows.stop) if isinstance(rows, slice) else self._x.copy_rows(rows)
        )
        y, numbers, weights = self._targets_of(rows)
        return Batch(
            in_source_shape(x, self._source),
            y,
            self._stats.classes,
            numbers,
            self._kind,
            None if weights is None else RowWeights(weights, examples=self._examples_per_weight),
            (self._seed, self._number, step),
            self._total,
            label_scaling=self._label_scaling,
            hashed=self._hashed,
        )

    def check_unchanged(self) -> None:
        """Raise a `DataError` if x is mapped from a file that has changed."""
        if self.file is not None:
            self.file.check()

    def _targets_of(self, rows: slice | NDArray[np.int64]) -> _Targets:
        if self._targets is not None:
            y, numbers, weights = self._targets
            return _Targets(
                y[rows], None if numbers is None else numbers[rows], None if weights is None else weights[rows]
            )
        stats = self._stats
        y, numbers = batch_labels(np.asarray(self._y[rows]), self._source, stats, stats.labels, self._dtype)
        weights = None if self._weights is None else np.asarray(self._weights[rows])
        if self._class_factors is not None:
            weights = weighted_by_class(weights, self._class_factors, y, numbers)
        if weights is not None:
            weights = normalised_weights(weights, stats.rows, self._weight_sum, self._dtype)
        return _Targets(y, numbers, weights)

    def _encode(self, x: Features) -> Features:
        if self._align is not None:
            x = self._align(x)
        return cast_checked(self._encoding.apply(x, self._categories) if self._encoding else x, self._features_dtype)


def read_shard(job: Job, reader: DataReader, shard: int) -> Shard:
    """Read a shard. If the table is large and the job allows it, read only the shard's pieces."""
    data = job.data
    # A site is identified by all its rows, weights need the number of all rows, and in a private job the sizes of
    # compressed files must not affect the result.
    if data.sites or data.shard_weights or job.privacy is not None:
        return Shard(job, shard, SharedSource(reader.open_all(), shard, data.shards))
    return Shard(job, shard, reader.open_part(shard, data.shards, data.contiguous_shards))


def _own_rows(job: Job, part: SharedSource) -> NDArray[np.int64] | None:
    """Return the rows of a shard in its source; None for all rows, whose indices may not fit in memory."""
    if part.sharers == 1 and not job.data.sites:
        return None
    data = job.data.model_copy(update={"shards": part.sharers})
    return select_shard_rows(data, job.train.seed, part.position, part.source.rows)


def _describe_shard(job: Job, shard: int, part: SharedSource) -> str:
    """Describe a shard for the "no usable rows" error."""
    if part.sharers < job.data.shards:
        return f"shard {shard} (it starts at {part.source.place(0)}; to skip such files, set shards=1)"
    if not job.data.sites:
        return f"shard {shard}"
    return f"a shard (with shards={job.data.sites}, each site has only one)"


class MappedFile(NamedTuple):
    """A memory-mapped file from which every step reads a shard's rows."""

    path: str
    #: Size and modification time when the shard was opened.
    size: int
    mtime_ns: int

    def check(self) -> None:
        """Check that the file is the same as at the start.

        Raises:
            DataError: if it was changed or removed.
        """
        try:
            now = os.stat(self.path)
        except OSError as error:
            raise DataError(f"{self.path} is gone: {error.strerror}. Training reads it in every step") from None
        if (now.st_size, now.st_mtime_ns) != (self.size, self.mtime_ns):
            raise DataError(
                f"{self.path} was changed during the training, which reads it in every step: restore the file to "
                "continue, or train again with the new data"
            )


def mapped_file(x: Features) -> MappedFile | None:
    """Return the file that dense or csr x is mapped from; None if x is in memory."""
    array = x if isinstance(x, np.ndarray) else x.data
    while isinstance(array, np.ndarray):
        if isinstance(array, np.memmap) and array.filename is not None:
            state = os.stat(array.filename)
            return MappedFile(str(array.filename), state.st_size, state.st_mtime_ns)
        array = array.base
    return None
