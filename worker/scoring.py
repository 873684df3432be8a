"""Scores θ on validation or test data, block by block. This module does not talk to the server."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import NamedTuple

from paramserver.models.embeddings import keys_of
from paramserver.models.framework_model import reads_examples
from paramserver.models.model import Model, evaluate
from paramserver.models.score_total import ScoreTotal
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ModelError
from paramserver.wire.job.schema import HeldOut
from paramserver.wire.statistics.score_sums import INEXACT_AUC_WARNING, TOLERATED_AUC_ERROR
from paramserver.wire.tensors.embeddings import Keys, Table
from paramserver.wire.tensors.layout import Array
from paramserver.worker.data.job_data import JobData


class RowRequest(NamedTuple):
    """The embedding rows that are needed to continue scoring at a block."""

    block: int
    keys: dict[str, Keys]


class ScoringPass:
    """One pass over the rows that the holder of a shard scores. It stops whenever it needs embedding rows."""

    def __init__(self, model: Model, tables: Mapping[str, Table], data: JobData, key: HeldOut, shard: int) -> None:
        self._model = model
        self._tables = tables
        self._data = data
        self._key = key
        self._total = ScoreTotal()
        self._blocks = iter(data.held_out(key, shard))
        #: The number of the block that is scored next.
        self.block = 0
        self._batch = next(self._blocks, None)

    def advance(self, theta: dict[str, Array], has_rows: bool) -> RowRequest | pb.Scores:
        """Score as many blocks as possible. With `has_rows`, θ includes the rows of the last request.

        Raises:
            ModelError: if the model fails.
        """
        model = self._model
        theta = self._data.held_out_source(self._key).parameters_to_score(theta)
        while self._batch is not None:
            if self._tables and not has_rows:
                keys = model.all_keys() if reads_examples(model) else keys_of(model, self._tables, self._batch)
                return RowRequest(self.block, keys)
            try:
                loss, scores = evaluate(model, theta, self._batch)
            except ModelError as error:
                raise type(error)(f"{self._key} data: {error}") from error
            self._total.add(loss, scores, self._batch)
            self.block += 1
            self._batch = next(self._blocks, None)
            # A PyTorch model gets its whole tables, which serve all blocks.
            has_rows = reads_examples(model)
        return self._message()

    def _message(self) -> pb.Scores:
        if self._data.job.data.sites or self._data.divides_validation:
            sums = self._total.sums()
            return pb.Scores(test=sums) if self._key == "test" else pb.Scores(validation=sums)
        if self._total.auc_error > TOLERATED_AUC_ERROR:
            warnings.warn(INEXACT_AUC_WARNING, stacklevel=1)
        loss, scores = self._total.result()
        return pb.Scores(loss=loss, metrics=[pb.Metric(name=name, value=value) for name, value in scores.items()])
