"""The interface through which a worker reads a job's data, whatever its format.

`ExampleDataset` implements it for examples that the model reads itself, and the package `tabular` for tables.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.model import Model, Params
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import HeldOut, Job
from paramserver.wire.statistics.moments import Moments
from paramserver.worker.data.batch_order import BatchOrder
from paramserver.worker.data.held_out import HeldOutSource
from paramserver.worker.data.row_digests import Digests


class OpenShard(Protocol):
    """The rows of one shard. A batch depends only on the job, the data and the step."""

    rows: int
    #: Set by `Dataset.prepare`, since it may depend on the number of rows in all shards.
    order: BatchOrder
    #: If every batch is the whole shard and too large to compute at once, the rows of its blocks. Otherwise empty.
    full_batch_blocks: Sequence[slice]

    def batch_of(self, rows: slice | NDArray[np.int64], step: int) -> Batch:
        """Return these rows of the shard as the batch of a step."""

    def check_unchanged(self) -> None:
        """Raise a `DataError` if the file that batches are read from is known to have changed."""


S = TypeVar("S", bound=OpenShard)


class Dataset(Protocol[S]):
    """The training and validation data of a job, for one model. Every method may raise a `DataError`.

    A worker opens a shard and sends its statistics. The server combines those of all shards into the dataset
    statistics, with which the worker prepares the shard. From then on, the shard gives batches.
    """

    def open_shard(self, number: int) -> S:
        """Read a shard."""

    def stats_of(self, shard: S) -> tuple[pb.ShardStats, Moments | None]:
        """Return the statistics of a shard, and the moments of its features if the job needs them."""

    def prepare(self, shard: S, stats: pb.DatasetStats, moments: Moments | None) -> None:
        """Apply the dataset statistics to a shard. Must be called once, before its first batch."""

    def held_out(self, key: HeldOut, stats: pb.DatasetStats, moments: Moments | None) -> HeldOutSource:
        """Find `data.validation` or `data.test`."""

    def initial_parameters(self, rng: np.random.Generator, batch: Batch, stats: pb.DatasetStats) -> Params:
        """Return the model's initial parameters, or raise a `ModelError` if it cannot learn from these data."""

    def sketch(self) -> str:
        """Return the version of the rows, see `source_version`; empty if they cannot be read."""

    def digests(self) -> Digests:
        """Return the digests of all rows, which identify a site."""

    @property
    def rows_at_hand(self) -> int:
        """The number of rows that `values_of_row` can return."""

    def values_of_row(self, row: NDArray[np.int64]) -> list[NDArray[Any]]:
        """Return the features and the label of a row; `row` has shape (1,)."""


class EarlierModel(Protocol):
    """The model that a job starts from, see `task.start`."""

    @property
    def stats(self) -> pb.DatasetStats | None:
        """The statistics of the data that it was trained on; None if they are unknown."""

    def add_to(self, stats: pb.ShardStats, moments: Moments | None, model: Model) -> Moments | None:
        """Add what is known from the earlier data to the statistics of a shard, and return its moments."""

    def parameters(
        self, job: Job, model: Model, stats: pb.DatasetStats, moments: Moments | None, initial: Params
    ) -> Params:
        """Return the earlier parameters. New features of sparse data keep their values from `initial`."""
