"""Scores θ on validation, test or training data, block by block. This module does not talk to the server."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Literal, NamedTuple

from paramserver.models.batches import Batch
from paramserver.models.built_in import BUILT_IN
from paramserver.models.embeddings import keys_of, zero_untrained_rows
from paramserver.models.framework_model import PreparedBatch, blocks_of, reads_examples
from paramserver.models.model import Model, call, evaluate, has_custom_scores, loss_of
from paramserver.models.score_total import ScoreTotal
from paramserver.models.scores import Scores, with_denominator
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ModelError, NotFinite
from paramserver.wire.job.schema import HeldOut
from paramserver.wire.statistics.score_sums import INEXACT_AUC_WARNING, TOLERATED_AUC_ERROR
from paramserver.wire.tensors.embeddings import Keys, Table
from paramserver.wire.tensors.layout import Array
from paramserver.worker.data.job_data import JobData
from paramserver.worker.label_sums import label_sums

#: Maximum number of examples for which a PyTorch model pulls embedding rows at once.
_EXAMPLES_PER_PULL = 1024

#: The data on which θ is scored. Of the training data, only the loss is computed.
Split = HeldOut | Literal["training"]


class RowRequest(NamedTuple):
    """The embedding rows that are needed to continue scoring at a block."""

    block: int
    keys: dict[str, Keys]


class ScoringPass:
    """One pass over the rows that the holder of a shard scores. It stops whenever it needs embedding rows."""

    def __init__(self, model: Model, tables: Mapping[str, Table], data: JobData, key: Split, shard: int) -> None:
        self._model = model
        self._tables = tables
        self._data = data
        self._key = key
        self._total = ScoreTotal()
        self._blocks = iter(data.training_sample(shard) if key == "training" else data.held_out(key, shard))
        if tables and reads_examples(model) and not has_custom_scores(model):
            self._blocks = _small_blocks(self._blocks)
        #: The number of the block that is scored next.
        self.block = 0
        self._batch = next(self._blocks, None)
        #: That block as a PyTorch model has read it, while its rows are pulled.
        self._prepared: PreparedBatch | None = None
        #: The keys of that block by table, for any other model.
        self._requested: dict[str, Keys] = {}

    def advance(self, theta: dict[str, Array], has_rows: bool) -> RowRequest | pb.Scores:
        """Score as many blocks as possible. With `has_rows`, θ includes the rows of the last request.

        Raises:
            ModelError: if the model fails.
        """
        model = self._model
        if self._key != "training":
            theta = self._data.held_out_source(self._key).parameters_to_score(theta)
        while self._batch is not None:
            try:
                if self._tables and not has_rows:
                    return RowRequest(self.block, self._keys(theta, self._batch))
                if self._prepared is None:
                    loss, scores = self._evaluate(self._with_trained_rows(theta), self._batch)
                else:
                    loss, scores = call(model, "evaluate_prepared", theta, self._prepared)
            except ModelError as error:
                raise type(error)(f"{self._key} data: {error}") from error
            self._total.add(loss, scores, self._batch)
            self.block += 1
            self._batch = next(self._blocks, None)
            has_rows = False
        return self._message()

    def _evaluate(self, params: dict[str, Array], batch: Batch) -> tuple[float, Scores]:
        if self._key != "training" or reads_examples(self._model):
            return evaluate(self._model, params, batch)
        try:
            loss = loss_of(self._model, params, batch)
        except NotFinite:
            loss = math.nan
        # The weights of training rows have a mean of 1 over all rows, so a batch's loss counts by its rows.
        return loss, label_sums(self._model, self._data, batch) | with_denominator(batch.n)

    def _keys(self, theta: dict[str, Array], batch: Batch) -> dict[str, Keys]:
        if not reads_examples(self._model):
            self._requested = keys_of(self._model, self._tables, batch)
            return self._requested
        prepared: PreparedBatch = call(self._model, "prepare_evaluation", theta, batch)
        self._prepared = prepared
        return prepared.keys

    def _with_trained_rows(self, theta: dict[str, Array]) -> dict[str, Array]:
        """Return θ with the pulled rows as a saved model has them: without `memory`, and zero for unknown keys."""
        params = dict(theta)
        for name, keys in self._requested.items():
            table = self._tables[name]
            rows = theta[name][..., : table.dim - table.memory]
            params[name] = zero_untrained_rows(name, table, self._data.job.train.seed, keys, rows)
        return params

    def _message(self) -> pb.Scores:
        if self._key == "training":
            sums = self._total.sums()
            if self._data.job.task.use not in BUILT_IN:
                sums = pb.ScoreSums(loss=sums.loss, denominator=sums.denominator)
            return pb.Scores(training=sums)
        if self._data.job.data.sites or self._data.divides_validation:
            sums = self._total.sums()
            return pb.Scores(test=sums) if self._key == "test" else pb.Scores(validation=sums)
        if self._total.auc_error > TOLERATED_AUC_ERROR:
            warnings.warn(INEXACT_AUC_WARNING, stacklevel=1)
        loss, scores = self._total.result()
        return pb.Scores(loss=loss, metrics=[pb.Metric(name=name, value=value) for name, value in scores.items()])


def _small_blocks(batches: Iterable[Batch]) -> Iterator[Batch]:
    """Divide batches into blocks of at most `_EXAMPLES_PER_PULL` examples, each with its own random numbers."""
    for batch in batches:
        for number, block in enumerate(blocks_of(batch, _EXAMPLES_PER_PULL)):
            yield replace(block, place=(*block.place, number))
