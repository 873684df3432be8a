"""Data that the model reads itself: only the indices of the examples are known here."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.examples import Examples, load_unconverted
from paramserver.models.framework_model import reads_examples
from paramserver.models.loading.access import Access
from paramserver.models.model import Model, Params, call, initial_parameters
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.privacy import REPEATED_ROWS
from paramserver.wire.job.schema import HeldOut, Job
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.tensors.layout import Array
from paramserver.worker.data.batch_order import BatchOrder, batches_of, select_shard_rows, split_rows
from paramserver.worker.data.held_out import BlockReader, rows_of_part
from paramserver.worker.data.row_digests import Digests, digests_of_examples
from paramserver.worker.data.row_sketch import sketch_of_examples, values_of

#: Keys of the section `data` that choose or change columns. If any is set, the data is treated as a table.
_TABLE_KEYS = ("label", "columns", "standardize", "hash", "features", "ignore", "categories", "weight")
#: Validation data with at least this many examples is divided among the workers.
MANY_EXAMPLES = 20_000


class ExampleShard:
    """The examples of one shard, see `OpenShard`."""

    order: BatchOrder
    full_batch_blocks: Sequence[slice] = ()

    def __init__(self, job: Job, shard: int, examples: Examples) -> None:
        if job.privacy is not None and examples.has_repeats:
            raise DataError(REPEATED_ROWS)
        self._job = job
        self.number = shard
        self._examples = examples
        self._rows = select_shard_rows(job.data, job.train.seed, shard, len(examples))
        self.rows = len(self._rows)

    def batch_of(self, rows: slice | NDArray[np.int64], step: int) -> Batch:
        """Return these examples of the shard as the batch of a step."""
        return batch_of(self._examples, self._rows[rows], self._job, (self._job.train.seed, self.number, step))

    def check_unchanged(self) -> None:
        """Do nothing: examples read their own files, so changes are not detected."""


@dataclass(frozen=True)
class HeldOutExamples:
    """The `rows` of some examples that are validation or test data, see `HeldOutSource`."""

    job: Job
    examples: Examples
    rows: NDArray[np.int64]

    @property
    def is_large(self) -> bool:
        """Whether there are at least `MANY_EXAMPLES`."""
        return len(self.rows) >= MANY_EXAMPLES

    def parameters_to_score(self, theta: dict[str, Array]) -> dict[str, Array]:
        """Return θ unchanged."""
        return theta

    def open_part(self, part: int, parts: int) -> BlockReader:
        """Choose the examples of a part. They are one batch of indices, which the model reads in blocks."""
        return partial(self._blocks, self.rows[rows_of_part(len(self.rows), part, parts)])

    def _blocks(self, rows: NDArray[np.int64]) -> Generator[Batch, None, tuple[str, ...]]:
        if len(rows):
            yield batch_of(self.examples, rows, self.job)
        return ()


@dataclass(frozen=True)
class ExampleDataset:
    """The `Dataset` of a model that reads its examples itself."""

    job: Job
    model: Model
    access: Access
    examples: Examples

    def open_shard(self, number: int) -> ExampleShard:
        """Choose the examples of a shard."""
        return ExampleShard(self.job, number, self.examples)

    def stats_of(self, shard: ExampleShard) -> tuple[pb.ShardStats, None]:
        """Return the number of examples, and the type of their targets."""
        examples = self.examples
        names = self.examples.names
        return pb.ShardStats(
            shard=shard.number,
            rows=shard.rows,
            classes=len(names),
            names=names,
            source_rows=0 if self.job.data.sites else len(examples),
            label_type="" if names else examples.label_type,
            label_is_column=examples.label_is_column,
        ), None

    def prepare(self, shard: ExampleShard, stats: pb.DatasetStats, moments: Moments | None) -> None:  # noqa: ARG002
        """Set up the batch order of a shard from the total number of examples."""
        _check_classes(self.examples, stats, self.job.data.source)
        batches = batches_of(self.job.data, shard.number, shard.rows, stats.rows or len(self.examples))
        shard.order = BatchOrder(self.job.train.seed, shard.number, batches)

    def held_out(self, key: HeldOut, stats: pb.DatasetStats, moments: Moments | None) -> HeldOutExamples:  # noqa: ARG002
        """Open `data.validation` or `data.test`."""
        job = self.job
        if job.data.share_of(key):
            return HeldOutExamples(job, self.examples, split_rows(job.data, job.train.seed, len(self.examples))[key])
        name = job.data.file_of(key)
        batch = all_examples(job, name, self.model, self.access)
        assert batch.examples is not None
        _check_classes(batch.examples, stats, name)
        return HeldOutExamples(job, batch.examples, batch.x)

    def initial_parameters(self, rng: np.random.Generator, batch: Batch, stats: pb.DatasetStats) -> Params:  # noqa: ARG002
        """Return the model's initial parameters."""
        return initial_parameters(self.model, rng, batch)

    def sketch(self) -> str:
        """Return the version of the examples."""
        return sketch_of_examples(self.examples)

    def digests(self) -> Digests:
        """Return the digests of the examples."""
        return digests_of_examples(self.examples)

    @property
    def rows_at_hand(self) -> int:
        """The number of all examples."""
        return len(self.examples)

    def values_of_row(self, row: NDArray[np.int64]) -> list[NDArray[Any]]:
        """Return the numbers in each tensor of an example."""
        return values_of(self.examples.read(row))


def _check_classes(examples: Examples, stats: pb.DatasetStats, name: str) -> None:
    """Refuse text targets that lack a class, because they were numbered without it."""
    if examples.names and stats.names and [*examples.names] != [*stats.names]:
        raise DataError(
            f"the targets of {name} are text with the classes {', '.join(examples.names[:10])}, but all training data "
            f"have {', '.join(stats.names[:10])}, so their numbers would differ: number the classes yourself, from 0"
        )


def all_examples(job: Job, name: str, model: Model, access: Access) -> Batch:
    """Return validation or test data as one batch, for a job whose training data are examples.

    Raises:
        DataError: if they are a table, or malformed.
    """
    if (examples := open_examples(job, name, model, access)) is None:
        raise DataError(f"{name} is tabular data, but the training data is not: give both in the same form")
    return batch_of(examples, np.arange(len(examples)), job)


def open_examples(job: Job, name: str, model: Model, access: Access) -> Examples | None:
    """Return the examples with this name if the model reads them itself; None if they are a table.

    Raises:
        DataError: if only a table can be trained on, or the data are malformed.
    """
    if any(getattr(job.data, key) for key in _TABLE_KEYS) or job.data.missing != "error":
        return None
    if not reads_examples(model):
        return None
    data = load_unconverted(name, access)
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
