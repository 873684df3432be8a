"""What a worker computes for one job: shard statistics, initial parameters and gradients.

This module does not talk to the server. Any method may take a long time, because it may read data and run the user's
code.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.data.encoding import Encoding, Standardizer
from paramserver.data.examples import Examples
from paramserver.data.source import Source
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.embeddings import Keys, Table, check_job
from paramserver.wire.errors import ModelError, NotFinite
from paramserver.wire.job import Job
from paramserver.wire.layout import Array
from paramserver.wire.moments import Moments
from paramserver.wire.privacy import expected_batch_size
from paramserver.worker import privacy
from paramserver.worker.file_versions import check_code, check_data, check_source
from paramserver.worker.methods import load_own_methods
from paramserver.worker.models import Model, classifies, declared_tables, evaluate, load_model, reads_examples
from paramserver.worker.models.builtin.online_learning import distinct
from paramserver.worker.models.embeddings import keys_of, with_tables_apart
from paramserver.worker.models.loading import BUILT_IN
from paramserver.worker.models.model import (
    call,
    check_predictions,
    checked_loss,
    checked_pair,
    curvature,
    initial_parameters,
    loss_and_gradient,
    takes_out,
)
from paramserver.worker.models.warm_start import WarmStart, open_start
from paramserver.worker.shards.batches import Batch
from paramserver.worker.shards.example_shard import ExampleShard, open_examples
from paramserver.worker.shards.shard import Shard, open_data, open_test


@dataclass(frozen=True, slots=True)
class Gradient:
    """Mean loss and mean gradient over `samples` examples."""

    loss: float
    arrays: dict[str, Array]
    samples: int


class IndexedBatch(NamedTuple):
    """Examples that a model learns from one by one between two exchanges, and the embedding rows that they need."""

    batch: Batch
    #: For each table, the keys of the rows that the examples need, sorted and without duplicates.
    keys: dict[str, Keys]
    #: For each table, the index in `keys` of each key that the model returned.
    places: dict[str, NDArray[np.int32]]


class GradientComputation:
    """Computes for the shards that the worker is given; a shard is read when it is first needed.

    Args:
        job: the job.
        base: the directory for relative paths of the job.
    """

    def __init__(self, job: Job, base: Path | None = None) -> None:
        self.job = job
        self._base = base
        #: See `JobStarted.sampling_key`.
        self.sampling_key = b""
        #: The shards in memory.
        self._shards: dict[int, Shard | ExampleShard] = {}
        #: Shard, step and batch from the last call of `keys`, kept for the gradient that is computed next.
        self._batch: tuple[int, int, Batch] | None = None
        #: For each shard, the step and examples from the last call of `keys`. Only used if the model `learns`.
        self._indexed: dict[int, tuple[int, IndexedBatch]] = {}
        #: For each shard, the next step and its prefetched examples.
        self._ahead: dict[int, tuple[int, Future[IndexedBatch | None]]] = {}
        self._reader = ThreadPoolExecutor(1, "read-ahead")
        #: The version of the training data; empty until the data is opened, see `check_source`.
        self._source_version = ""
        #: Made from the dataset statistics; None until they are known.
        self._encoding: Encoding | None = None

    @cached_property
    def model(self) -> Model:
        """The model, loaded when it is first needed, together with the user's compressor, if there is one."""
        load_own_methods(self.job, self._base, ["wire.push"])
        check_code(self.job, self.job.task.use, self._base)
        return load_model(self.job.task.use, self.job.task.options, self._base)

    @cached_property
    def tables(self) -> dict[str, Table]:
        """The embedding tables that the model declares."""
        tables = declared_tables(self.model, self.job.train.uses_local_steps)
        if tables:
            check_job(self.job, tables)
            if self.job.train.uses_local_steps and not hasattr(self.model, "learn"):
                raise ModelError(
                    f"train.local_update = 'difference' needs a model with the method 'learn', which "
                    f"{type(self.model).__name__} lacks; see docs/embeddings.md"
                )
        return tables

    @cached_property
    def learns(self) -> bool:
        """Whether the model has embedding tables and takes its local steps with its `learn` method."""
        return bool(self.tables) and self.job.train.uses_local_steps

    @cached_property
    def _takes_out(self) -> bool:
        return takes_out(self.model)

    def keys(self, shard: int, step: int) -> dict[str, Keys]:
        """Return the keys of the rows that (shard, step) needs, by table.

        Raises:
            ModelError: if the model's `keys` fails.
        """
        if self.learns:
            ahead = self._ahead.pop(shard, None)
            indexed = ahead[1].result() if ahead is not None and ahead[0] == step else None
            indexed = indexed or self._indexed_batch(shard, step)
            self._indexed[shard] = step, indexed
            return indexed.keys
        batch = self.batch(shard, step)
        self._batch = shard, step, batch
        return keys_of(self.model, self.tables, batch)

    def _indexed_batch(self, shard: int, step: int) -> IndexedBatch:
        batch = self.batch(shard, step)
        keys = keys_of(self.model, self.tables, batch)
        # Tables may share an array of keys.
        found = {id(each): distinct(each) for each in keys.values()}
        return IndexedBatch(
            batch,
            {name: found[id(each)][0] for name, each in keys.items()},
            {name: found[id(each)][1] for name, each in keys.items()},
        )

    def prepare(self, stats: pb.DatasetStats, moments: Moments | None) -> None:
        """Apply the dataset statistics. The server repeats them on every stream."""
        if self._encoding is not None:
            return
        if self.job.privacy is not None:
            privacy.check_delta(self.job.privacy.delta, stats.rows)
        scaling = None if moments is None else Standardizer.from_moments(moments)
        self._encoding = Encoding(self.job.data, stats, scaling)
        # These shards were opened before the dataset statistics were known.
        for shard in self._shards.values():
            shard.prepare(self._encoding)

    def shard_stats(self, shard: int) -> tuple[pb.ShardStats, Moments | None]:
        """Read a shard and return its statistics and moments. Also load the model, to find its errors early."""
        _ = self.tables
        opened = self._shards[shard] = self._open(shard)
        stats, moments = opened.stats(reads_examples(self.model)) if isinstance(opened, Shard) else opened.stats()
        stats.source_version = self._source_version
        if self.job.privacy is not None:
            privacy.check_and_hide_labels(self.job, stats, self.model)
        if self._start is not None:
            moments = self._start.add_to(stats, moments, self.model)
        if self._encoding is not None:
            # The job has started again, and `prepare` ignores repeated statistics.
            opened.prepare(self._encoding)
        return stats, moments

    @cached_property
    def validation(self) -> Batch:
        """The validation data, read when it is first needed."""
        assert self._encoding is not None
        check_data(self.job, self.job.data.validation, self._base)
        return open_test(self.job, self._encoding, self._base, "validation", self.model)

    def validation_keys(self) -> dict[str, Keys]:
        """Return the keys of the rows that the validation data needs, by table."""
        if reads_examples(self.model):
            return self.model.all_keys()
        return keys_of(self.model, self.tables, self.validation)

    def scores(self, theta: dict[str, Array]) -> tuple[float, dict[str, float]]:
        """Return the mean loss over the validation data, NaN if it is not finite, and the model's metrics.

        Raises:
            ModelError: if the model fails.
        """
        if self.learns:
            theta = theta | {name: theta[name][..., : t.dim - t.memory] for name, t in self.tables.items()}
        try:
            return evaluate(self.model, theta, self.validation)
        except ModelError as error:
            raise type(error)(f"validation data: {error}") from error

    def initial(self, shard: int) -> dict[str, Array]:
        """Return the initial parameters, computed from the seed and the shard's first batch.

        An embedding table with initial rows is returned as two tensors; others start empty. See `tensor_names`.
        """
        if self.job.data.validation:
            # Finds errors in the validation data before hours of training.
            _ = self.validation
        rng = np.random.Generator(np.random.Philox(self.job.train.seed))
        batch = self.batch(shard, 0)
        if self.job.privacy is not None:
            batch = privacy.blank(batch)
        try:
            initial = initial_parameters(self.model, rng, batch)
        except ModelError as error:
            if self._start is None or self._encoding is None:
                raise
            raise ModelError(f"{error}{self._start.describe_new(self._encoding.stats)}") from None
        server = self.job.server
        if (server.table_max_rows or server.table_max_age) and (whole := sorted(initial.keys() & self.tables.keys())):
            key = "table_max_rows" if server.table_max_rows else "table_max_age"
            raise ModelError(
                f"server.{key} cannot be combined with {whole[0]}, an embedding whose removed rows would begin again "
                f"with 0: leave out {key}"
            )
        needed = getattr(self.model, "averaged", ())
        averaged = self.job.optimizer.averaged(needed)
        left = [name for name in needed if name not in averaged]
        if left:
            raise ModelError(
                f"{', '.join(left[:3])} must be averaged, not optimised: set optimizer.groups = "
                f"[{{ tensors = {left}, average = true }}]"
            )
        known = [*dict.fromkeys([*initial, *self.tables])]
        for group in self.job.optimizer.groups:
            if not any(map(group.matches, known)):
                raise ModelError(
                    f"optimizer.groups: no tensor is named like {', '.join(group.tensors)}; found: {', '.join(known)}"
                )
        if not self.tables:
            check_predictions(self.model, initial, batch)
        names = self._encoding.stats.names if self._encoding else ()
        if names and self.job.task.use in BUILT_IN and not classifies(self.model, batch):
            raise ModelError(
                f"{self.job.task.use} predicts numbers, but the label is text, such as {names[0]!r}: use "
                "softmax_regression or mlp to predict classes"
            )
        if self._start is not None:
            assert self._encoding is not None
            initial = self._start.parameters(self.job, self.model, batch, self._encoding.stats, initial)
        return with_tables_apart(self.tables, initial)

    def has_read(self, shard: int) -> bool:
        """Return whether a shard is in memory."""
        return shard in self._shards

    def batch(self, shard: int, step: int) -> Batch:
        """Return the batch of (shard, step)."""
        if self._batch is not None and self._batch[:2] == (shard, step):
            batch, self._batch = self._batch[2], None
            return batch
        opened = self._shard(shard)
        if self.learns:
            return opened.batch_of(opened.order.rows_to_learn(step, self.job.train.local_steps), step)
        return opened.batch_of(opened.order.rows_of(step), step)

    def _shard(self, shard: int) -> Shard | ExampleShard:
        if shard not in self._shards:
            opened = self._open(shard)
            opened.prepare(self._encoding or Encoding(self.job.data, pb.DatasetStats()))
            self._shards[shard] = opened
        # Checked here too, because a user's own training loop bypasses `computing`.
        self._check_file(shard)
        return self._shards[shard]

    @cached_property
    def _source(self) -> Source | Examples:
        known = "" if self._encoding is None else self._encoding.stats.source_version
        self._source_version = check_source(self.job, self._base, known)
        examples = open_examples(self.job, self.job.data.source, self.model, self._base)
        if examples is not None:
            return examples
        earlier = None if self._start is None else self._start.encoding
        return open_data(self.job, self._base, None if earlier is None else earlier.stats)

    @cached_property
    def _start(self) -> WarmStart | None:
        return open_start(self.job, self._base) if self.job.task.start else None

    def _open(self, shard: int) -> Shard | ExampleShard:
        if isinstance(self._source, Examples):
            return ExampleShard(self.job, shard, self._source)
        return Shard(self.job, shard, self._source)

    def forget(self, shard: int) -> None:
        """Free the memory of a shard that another worker has now; it is read again if needed."""
        for held in (self._shards, self._indexed, self._ahead):
            held.pop(shard, None)

    def gradient(
        self,
        theta: dict[str, Array],
        batch: Batch,
        shard: int,
        step: int,
        out: dict[str, Array] | None = None,
    ) -> tuple[float, dict[str, Array]]:
        """Return the checked mean loss and gradient of a batch, written to `out` if the model supports that.

        Raises:
            ModelError: with the shard and the step, if the model fails or returns something wrong.
        """
        with self.computing(shard, step):
            return loss_and_gradient(self.model, theta, batch, out if self._takes_out else None)

    def private_gradient(self, theta: dict[str, Array], shard: int, step: int, clip: float) -> Gradient:
        """Return the clipped gradient of a secret batch, with a loss of 0 and the expected number of samples."""
        assert self._encoding is not None
        opened, all_rows = self._shard(shard), self._encoding.stats.rows
        rate = expected_batch_size(self.job.data.batch_size, all_rows) / all_rows
        rows = privacy.poisson_sample(self.sampling_key, shard, step, opened.rows, rate)
        samples = max(1, round(rate * opened.rows))
        if not rows.size:
            return Gradient(0.0, {name: np.zeros_like(values) for name, values in theta.items()}, samples)
        with self.computing(shard, step):
            total = privacy.clipped_sum(self.model, theta, opened.batch_of(rows, step), rows, clip)
        return Gradient(0.0, {name: np.asarray(total[name] / samples, theta[name].dtype) for name in theta}, samples)

    @contextmanager
    def computing(self, shard: int, step: int) -> Iterator[None]:
        """Name the shard and the step in errors of the model, and check the data file afterwards."""
        try:
            yield
        except ModelError as error:
            raise type(error)(f"shard {shard}, step {step}: {error}") from error
        self._check_file(shard)

    def _check_file(self, shard: int) -> None:
        """Check that the data of a gradient did not change while it was computed."""
        if shard in self._shards and (file := self._shards[shard].file) is not None:
            file.check()

    def learn(self, theta: dict[str, Array], shard: int, step: int) -> Gradient:
        """Let the model learn from the batches of a step, and return the old θ minus the new θ as the gradient.

        `theta` contains the rows of the keys that `keys` returned for this step.

        Raises:
            ModelError: with the shard and the step, if the model fails or returns something wrong.
        """
        rate, (known, indexed) = self.job.train.local_learning_rate, self._indexed.pop(shard)
        assert rate is not None
        assert known == step
        new = {name: values.copy() for name, values in theta.items()}
        with self.computing(shard, step):
            loss = checked_loss(call(self.model, "learn", new, indexed.places, indexed.batch, rate))
        # Read the next examples while the server applies this step.
        self._ahead[shard] = step + 1, self._reader.submit(self._read_ahead, shard, step + 1)
        return Gradient(loss, {name: theta[name] - new[name] for name in theta}, indexed.batch.n)

    def _read_ahead(self, shard: int, step: int) -> IndexedBatch | None:
        return self._indexed_batch(shard, step) if shard in self._shards else None


def shard_gradient(
    computation: GradientComputation,
    theta: dict[str, Array],
    shard: int,
    step: int,
    out: dict[str, Array] | None = None,
) -> Gradient:
    """Return the gradient of (shard, step), as the job defines it; `out` as in `gradient`.

    Every computation of a gradient must use this function: a different order of operations would change the last bits.
    """
    if computation.job.privacy is not None:
        return computation.private_gradient(theta, shard, step, computation.job.privacy.clip)
    if computation.learns:
        return computation.learn(theta, shard, step)
    if computation.job.train.uses_local_steps:
        return _local_steps(computation, theta, shard, step)
    batch = computation.batch(shard, step)
    if not step and computation.job.optimizer.curvature:
        loss, _ = computation.gradient(theta, batch, shard, step)
        with computation.computing(shard, step):
            return Gradient(loss, curvature(computation.model, theta, batch), batch.n)
    try:
        return Gradient(*computation.gradient(theta, batch, shard, step, out), batch.n)
    except NotFinite:
        if not (step and computation.job.optimizer.searches):
            raise
        # The line search has overshot. A huge loss makes it backtrack.
        return Gradient(sys.float_info.max, {name: np.zeros_like(values) for name, values in theta.items()}, batch.n)


def _local_steps(computation: GradientComputation, theta: dict[str, Array], shard: int, step: int) -> Gradient:
    """Take the job's `local_steps` = H steps of gradient descent on a local copy of θ, and return what to push.

    The steps use the batches H·step … H·step + H − 1 of the shard and `local_learning_rate`, or the optimizer's rate if
    that is not set. `local_update` defines what is pushed:

        gradient      the mean gradient over the samples of all batches, each at the local θ of its step
        difference    θ before the steps minus the local θ after them, which the server's optimizer uses as a gradient

    Sources: the accumulated gradient is that of Downpour SGD (Dean et al., "Large Scale Distributed Deep Networks",
    2012; the sum there is H times this mean). The difference, applied with a learning rate of 1, is federated
    averaging (McMahan et al., "Communication-Efficient Learning of Deep Networks from Decentralized Data", 2017,
    algorithm 1). With Nesterov momentum on the server it is the outer step of DiLoCo (Douillard et al., "DiLoCo:
    Distributed Low-Communication Training of Language Models", 2023, algorithm 1), whose inner optimizer is AdamW.

    A model with the method `local_steps` takes these steps itself.

    Warning: on shards with different distributions, each local θ drifts towards the optimum of its own shard, and more
    so for a larger H. θ then does not reach the optimum of all data.
    """
    train, optimizer = computation.job.train, computation.job.optimizer
    rate = optimizer.learning_rate if train.local_learning_rate is None else train.local_learning_rate
    numbers = range(step * train.local_steps, (step + 1) * train.local_steps)
    if train.local_update == "difference" and hasattr(computation.model, "local_steps"):
        sizes: list[int] = []

        def batches() -> Iterator[Batch]:
            for number in numbers:
                batch = computation.batch(shard, number)
                sizes.append(batch.n)
                yield batch

        with computation.computing(shard, step):
            result = call(computation.model, "local_steps", theta, batches(), rate)
            loss, new = checked_pair(theta, result, "local_steps", "parameters")
        return Gradient(loss, {name: theta[name] - new[name] for name in theta}, sum(sizes))
    averaged = optimizer.averaged(theta)
    local = {name: values.copy() for name, values in theta.items()}
    readonly = {name: values.view() for name, values in local.items()}
    for values in readonly.values():
        values.flags.writeable = False
    gradients = {name: np.zeros_like(values) for name, values in theta.items()}
    loss_sum, samples = 0.0, 0
    for number in numbers:
        batch = computation.batch(shard, number)
        loss, arrays = computation.gradient(readonly, batch, shard, number)
        loss_sum += batch.n * loss
        samples += batch.n
        for name, gradient in arrays.items():
            gradients[name] += batch.n * gradient
            local[name] -= gradient if name in averaged else rate * gradient
    differs = theta.keys() if train.local_update == "difference" else averaged
    pushed = {
        name: theta[name] - local[name] if name in differs else total / samples for name, total in gradients.items()
    }
    return Gradient(loss_sum / samples, pushed, samples)
