"""The dataset through which a worker reads the shards of a table."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.built_in import BUILT_IN
from paramserver.models.framework_model import reads_examples
from paramserver.models.loading.access import Access
from paramserver.models.model import Model, Params, classifies, initial_parameters
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.readers.formats import DataReader, known_columns, training_reader
from paramserver.tabular.selection import Selection
from paramserver.tabular.shards.held_out import HeldOutTable
from paramserver.tabular.shards.privacy import check_and_hide_labels, privacy_aware_errors
from paramserver.tabular.shards.scoring import held_out_label
from paramserver.tabular.shards.shard import Shard, read_shard
from paramserver.tabular.source import Source
from paramserver.tabular.sparse import HASHED_FEATURES, copy_rows
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ModelError
from paramserver.wire.job.schema import DataSection, HeldOut, Job
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.statistics.source_version import sketch, sums_of
from paramserver.worker import user_warnings
from paramserver.worker.data.row_digests import Digests, digests_of, value_hashes
from paramserver.worker.data.row_sketch import sample_size, spread_rows

#: Hashes and column numbers are taken modulo this prime, since a sketch ignores small changes in large values.
_MODULUS = 1009


class TableDataset:
    """The `Dataset` for tables.

    Args:
        job: the job.
        model: its model.
        access: the code and the data that the job may use.
        earlier: the statistics of earlier data, if this data must be read in the same way.
    """

    def __init__(self, job: Job, model: Model, access: Access, earlier: pb.DatasetStats | None) -> None:
        self._job = job
        self._model = model
        self._access = access
        with privacy_aware_errors(job):
            self._reader = training_reader(job, access, earlier)
        self._encoding: Encoding | None = None

    @cached_property
    def _source(self) -> Source:
        """All rows. Only sites, private jobs and data without files need them."""
        with privacy_aware_errors(self._job):
            return self._reader.open_all()

    def open_shard(self, number: int) -> Shard:
        """Read a shard."""
        with privacy_aware_errors(self._job):
            return read_shard(self._job, self._reader, number)

    def stats_of(self, shard: Shard) -> tuple[pb.ShardStats, Moments | None]:
        """Return the statistics of a shard, and the moments of its features if the job needs them."""
        stats, moments = shard.stats(reads_examples(self._model))
        if self._job.privacy is not None:
            check_and_hide_labels(self._job, stats, self._model)
        elif self._reader.is_large_table and shard.sharers > 1 and not self._job.data.sites:
            stats.notes.append(_shared_reading_note(self._job.data))
        return stats, moments

    def prepare(self, shard: Shard, stats: pb.DatasetStats, moments: Moments | None) -> None:
        """Encode and scale the rows of a shard."""
        shard.prepare(self._encoding_of(stats, moments))

    def held_out(self, key: HeldOut, stats: pb.DatasetStats, moments: Moments | None) -> HeldOutTable:
        """Find `data.validation` or `data.test`, which are encoded like the training data."""
        job = self._job
        reader = self._reader
        if name := job.data.file_of(key):
            reader = DataReader(name, held_out_label(job, key), self._access, **known_columns(job, stats))
            # The user does not see the log of a worker.
            user_warnings.add(reader.notes)
        return HeldOutTable(job, key, reader, self._encoding_of(stats, moments), self._model)

    def _encoding_of(self, stats: pb.DatasetStats, moments: Moments | None) -> Encoding:
        # The encoding of a wide table is large, so all shards share it.
        if self._encoding is None or self._encoding.stats is not stats:
            self._encoding = Encoding.from_moments(self._job.data, stats, moments)
        return self._encoding

    def initial_parameters(self, rng: np.random.Generator, batch: Batch, stats: pb.DatasetStats) -> Params:
        """Return the model's initial parameters, or raise a `ModelError` if a built-in model does not suit the data."""
        model = self._model
        use = self._job.task.use
        if type(model).__module__.startswith("paramserver.tabular."):
            _check_shapes(model, batch)
        initial = initial_parameters(model, rng, batch)
        if use in BUILT_IN and not classifies(model, batch):
            if stats.names:
                raise ModelError(
                    f"{use} predicts numbers, but the label is text, such as {stats.names[0]!r}: use "
                    "logistic_regression or mlp to predict classes"
                )
            if self._job.data.class_weight:
                raise ModelError(f"class_weight is for classes, but {use} predicts values here: leave it out")
        return initial

    def sketch(self) -> str:
        """Return the version of the rows."""
        return sketch_of_table(self._source)

    def digests(self) -> Digests:
        """Return the digests of all rows."""
        return digests_of(_row_hashes(self._source))

    @property
    def rows_at_hand(self) -> int:
        """The number of rows of the table."""
        return self._source.rows

    def values_of_row(self, row: NDArray[np.int64]) -> list[NDArray[Any]]:
        """Return the features and the label of a row."""
        x, y, _ = self._source.unchecked
        x = copy_rows(x, row)
        return [x, y[row]] if isinstance(x, np.ndarray) else [x.indices, x.data, y[row]]


def _shared_reading_note(data: DataSection) -> str:
    if data.shard_weights:
        return "with shard_weights, every worker reads all the data. Without them, it could read only its own files"
    return (
        f"the data has too few files to give each of the {data.shards} shards its own, so different machines "
        f"read the same rows. Several files would be faster: {data.shards} or more of similar size, or as many Parquet "
        "row groups"
    )


def _check_shapes(model: Model, batch: Batch) -> None:
    """Refuse a batch that a built-in model cannot take."""
    if batch.y.ndim > 1:
        raise ModelError(
            f"the data have {batch.y.shape[1]} labels for each example, but built-in models need one: keep one "
            'column, or write your own model, such as task.use = "model.py:Model"'
        )
    if not hasattr(model, "tables") and batch.x.shape[1:] == (HASHED_FEATURES,):
        raise ModelError(
            "this model needs a fixed number of features, but data.hash gives none: remove data.hash, since text "
            "columns are one-hot encoded without it, or use sparse_logistic_regression or factorization_machine"
        )


def sketch_of_table(source: Source) -> str:
    """Return the version of the rows of a source, see `source_version`."""
    x, y, weights = source.unchecked
    rows = spread_rows(len(y), sample_size(x.shape[1] if isinstance(x, np.ndarray) else x.nnz // len(y)))
    x, y = copy_rows(x, rows), y[rows]
    if isinstance(x, np.ndarray):
        x = x.astype(np.float64)
        for column, names in source.coded_columns.items():
            x[:, column] = _codes_to_name_hashes(x[:, column], names)
        x[:, [*source.categories]] %= _MODULUS
        # Sort the columns by name, because their order may differ between workers.
        parts = [x[:, np.argsort(source.columns, kind="stable")] if len(source.columns) == x.shape[1] else x]
    else:
        parts = [x.data, x.indices % _MODULUS]
    parts.append(y if source.label_categories is None else _codes_to_name_hashes(y, source.label_categories) % _MODULUS)
    return sketch(source.rows, [*map(sums_of, parts if weights is None else [*parts, weights[rows]])])


def _row_hashes(source: Source) -> Iterator[NDArray[np.uint64]]:
    """Yield a hash of each row, in blocks. The order of the columns and the file format do not matter."""
    x, y, weights = source.unchecked
    y = y if source.label_categories is None else _codes_to_name_hashes(y, source.label_categories)
    others = np.column_stack([y] if weights is None else [y, weights])
    names = {column: _name_hashes(each) for column, each in source.coded_columns.items()}
    for rows, block in Selection(x).blocks():
        if isinstance(block, np.ndarray):
            values = block.astype(np.float64)
            for column, hashes in names.items():
                values[:, column] = _look_up_hashes(values[:, column], hashes)
            has_names = len(source.columns) == source.features
            columns = _name_hashes(source.columns)[:-1] if has_names else np.arange(source.features)
            feature_hashes = value_hashes(values, columns).sum(axis=1)
        else:
            sums = np.cumsum(np.insert(value_hashes(block.data, block.indices), 0, 0))
            feature_hashes = np.diff(sums[block.indptr])
        yield feature_hashes + value_hashes(others[rows], -2 - np.arange(others.shape[1])).sum(axis=1)


def _codes_to_name_hashes(codes: NDArray[Any], names: Sequence[str]) -> NDArray[np.float64]:
    """Replace the codes of categories, which may differ between processes, with hashes of their names."""
    return _look_up_hashes(codes.ravel(), _name_hashes(names))


def _name_hashes(names: Sequence[str]) -> NDArray[np.float64]:
    """Return a hash of each name, followed by the hash of the empty name."""
    return np.array([zlib.crc32(name.encode(errors="replace")) for name in (*names, "")], np.float64)


def _look_up_hashes(codes: NDArray[Any], hashes: NDArray[np.float64]) -> NDArray[np.float64]:
    return hashes[np.where((codes >= 0) & (codes < len(hashes)), codes, -1).astype(np.int64)]
