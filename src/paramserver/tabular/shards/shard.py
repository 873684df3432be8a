"""One shard of a table: its rows, and the batches that are made from them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch, RowWeights
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.selection import Selection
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
from paramserver.tabular.shards.label_statistics import class_factors, label_scaling
from paramserver.tabular.shards.statistics import statistics_of
from paramserver.tabular.source import SelectedRows, Source
from paramserver.tabular.sparse import Features, with_features
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import Job
from paramserver.wire.statistics.labels import (
    kind_of_labels,
)
from paramserver.wire.statistics.moments import Moments
from paramserver.worker.data.batch_order import BatchOrder, batches_of, select_shard_rows

#: A shard with more encoded values than this is encoded batch by batch, even if it is in memory.
MAX_ENCODED_VALUES = 1 << 26


class Shard:
    """The rows of one shard. A batch depends only on the job, the data and the step.

    If the source is memory-mapped, x is converted batch by batch.

    Raises:
        DataError: if the rows are malformed, or the shard would be empty.
    """

    #: The order of the batches. `prepare` sets it, since it may depend on the number of rows in all shards.
    order: BatchOrder

    def __init__(self, job: Job, shard: int, source: Source) -> None:
        rows = source.select(select_shard_rows(job.data, job.train.seed, shard, source.rows))
        rows, self._dropped_row_count = usable_rows(rows, job.data.missing, _describe_shard(job, shard))
        self.rows = len(rows.x)
        self._job = job
        self._data = job.data
        self._source = source
        self._dtype = np.dtype(job.train.dtype)
        self._seed = job.train.seed
        self._number = shard
        self._x = rows.x
        self._weights = rows.weights
        #: The file that x is mapped from; None if x is in memory.
        self.file = mapped_file(rows.x.matrix)
        #: The raw labels. They are converted to the job's dtype once the classes are known.
        self._y = rows.y
        self._classes = 0
        self._kind = "classes"
        self._total = 0.0
        self._label_scaling: tuple[float, float] | None = None
        #: The class number of each row, if `_y` does not hold it; see `Batch.numbers`.
        self._numbers: NDArray[np.int64] | None = None
        #: The categories of each text column, by its column number in x.
        self._categories = source.categories
        #: The encoding that is applied to each batch; None if x is already encoded.
        self._encoding: Encoding | None = None

    def stats(self, is_for_framework: bool = False) -> tuple[pb.ShardStats, Moments | None]:
        """Return the statistics and the moments of the shard, see `statistics_of`. Call this before `prepare`."""
        rows = SelectedRows(self._x, self._y, self._weights)
        stats, moments = statistics_of(self._job, self._source, rows, is_for_framework)
        stats.shard = self._number
        stats.left_out_rows = self._dropped_row_count
        return stats, moments

    def prepare(self, encoding: Encoding) -> None:
        """Apply the statistics of all shards. Must be called once, before the first batch."""
        stats = encoding.stats
        total = stats.rows or self._source.rows
        self.order = BatchOrder(self._seed, self._number, batches_of(self._data, self._number, self.rows, total))
        self._classes = stats.classes
        self._kind = kind_of_labels(stats)
        self._total = total_weight(stats)
        self._label_scaling = label_scaling(stats)
        self._y, self._numbers = batch_labels(self._y, self._source, stats, stats.labels, self._dtype)
        weight = stats.weight
        if self._data.class_weight:
            factors, weight = class_factors(self._data, stats)
            self._weights = weighted_by_class(self._weights, factors, self._y, self._numbers)
            self._total = max(1.0, weight)
        if self._weights is not None:
            self._weights = normalised_weights(self._weights, stats.rows, weight, self._dtype)
        self._reorder_columns(stats.columns)
        if not self._x.is_dense and stats.features:
            self._x = Selection(with_features(self._x.matrix, stats.features), self._x.rows)
        self._encoding = encoding if encoding.changes else None
        is_small = self.file is None and self.rows * encoding.width <= MAX_ENCODED_VALUES
        needs_conversion = encoding.changes or self._x.matrix.dtype != self._dtype
        if self.order.is_whole or (is_small and needs_conversion):
            self._x = Selection(make_read_only(self._encode(self._x.read())))
            self._encoding = None

    def _reorder_columns(self, names: Sequence[str]) -> None:
        """Reorder the columns to match the first site."""
        local_names = self._source.columns
        if local_names == tuple(names) or sorted(local_names) != sorted(names) or not self._x.is_dense:
            return
        order = [local_names.index(name) for name in names]
        self._x = Selection(self._x.read()[:, order])
        self._categories = {new: self._categories[old] for new, old in enumerate(order) if old in self._categories}

    def batch_of(self, rows: slice | NDArray[np.int64], step: int) -> Batch:
        """Return these rows of the shard as the batch of a step."""
        # A slice always means all rows.
        x = self._encode(self._x.read() if isinstance(rows, slice) else self._x.copy_rows(rows))
        return Batch(
            in_source_shape(x, self._source),
            self._y[rows],
            self._classes,
            None if self._numbers is None else self._numbers[rows],
            self._kind,
            None if self._weights is None else RowWeights(self._weights[rows]),
            (self._seed, self._number, step),
            self._total,
            label_scaling=self._label_scaling,
        )

    def check_unchanged(self) -> None:
        """Raise a `DataError` if x is mapped from a file that has changed."""
        if self.file is not None:
            self.file.check()

    def _encode(self, x: Features) -> Features:
        return cast_checked(self._encoding.apply(x, self._categories) if self._encoding else x, self._dtype)


def _describe_shard(job: Job, shard: int) -> str:
    """Describe a shard for the "no usable rows" error."""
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
