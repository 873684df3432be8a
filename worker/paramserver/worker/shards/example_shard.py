"""One shard of data that the model reads itself: only the indices of its examples are known here."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from paramserver.data.encoding import Encoding
from paramserver.data.examples import Examples, as_given
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job import Job
from paramserver.worker.models import Model, reads_examples
from paramserver.worker.models.frameworks.script_model import script_data
from paramserver.worker.models.model import call
from paramserver.worker.shards.batch_order import BatchOrder, batches_of
from paramserver.worker.shards.batches import Batch
from paramserver.worker.shards.mapped_file import MappedFile
from paramserver.worker.shards.row_split import own_range

#: Keys of the section `data` that choose or change columns. If any is set, the data is treated as a table.
_OF_TABLES = ("label", "standardize", "hash", "features", "ignore", "categories", "numbers", "weight")


class ExampleShard:
    """The examples of one shard, with the methods of `Shard`."""

    #: Always None: datasets read their own files, so changes to those files are not detected.
    file: MappedFile | None = None

    #: Made by `prepare`, since it may depend on the number of rows in all shards.
    order: BatchOrder

    def __init__(self, job: Job, shard: int, examples: Examples) -> None:
        self._job, self._shard, self._examples = job, shard, examples
        self._rows = np.arange(*own_range(job.data, shard, len(examples)))
        self.rows = len(self._rows)

    def stats(self) -> tuple[pb.ShardStats, None]:
        """Return the number of examples, and the type of their targets."""
        names = self._examples.names
        return pb.ShardStats(
            shard=self._shard,
            rows=self.rows,
            classes=len(names),
            names=names,
            source_rows=0 if self._job.data.sites else len(self._examples),
            label_type="" if names else self._examples.label_type,
        ), None

    def prepare(self, encoding: Encoding) -> None:
        """Set up the batch order from the total number of examples. Must be called once, before the first batch."""
        batches = batches_of(self._job.data, self._shard, self.rows, encoding.stats.rows or len(self._examples))
        self.order = BatchOrder(self._job.train.seed, self._shard, batches)

    def batch_of(self, rows: slice | NDArray[np.int64], step: int) -> Batch:
        """Return these examples of the shard as the batch of a step."""
        return batch_of(self._examples, self._rows[rows], self._job, (self._job.train.seed, self._shard, step))


def open_examples(job: Job, name: str, model: Model, base: Path | None) -> Examples | None:
    """Return the examples with this name if the model reads them itself; None if they are a table.

    Raises:
        DataError: if only a table can be trained on, or the data are malformed.
    """
    if any(getattr(job.data, key) for key in _OF_TABLES) or job.data.missing != "error":
        return None
    if not reads_examples(model):
        return None
    data = script_data(model, name) or as_given(name, base)
    if data is None or isinstance(data, Examples):
        return data
    examples: Examples = call(model, "examples", data)
    return examples


def are_read_by_model(stats: pb.DatasetStats) -> bool:
    """Return whether the model read the training data itself, so that nothing is known about columns."""
    return not stats.features and not stats.columns


def batch_of(examples: Examples, rows: NDArray[np.int64], job: Job, place: tuple[int, int, int] = (0, 0, 0)) -> Batch:
    """Return some examples as a batch."""
    kind = "values" if examples.label_type == "float" else "classes"
    return Batch(rows, np.zeros(len(rows), job.train.dtype), kind=kind, place=place, examples=examples)
