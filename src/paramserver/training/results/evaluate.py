"""Scores parameters on the test data of a job."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any

from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.embeddings import with_rows
from paramserver.models.framework_model import reads_examples
from paramserver.models.loading.access import Access
from paramserver.models.model import Model, loss_of, metrics
from paramserver.models.model import evaluate as evaluate_model
from paramserver.models.score_total import EXACT_AUC_ROWS, ScoreTotal
from paramserver.tabular.category_weights import parameters_to_predict
from paramserver.tabular.linear_units import needs_unit_conversion, to_data_units
from paramserver.tabular.shards.scoring import held_out_blocks
from paramserver.tabular.training_data import encoding_of
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady
from paramserver.wire.job.schema import HeldOut, Job
from paramserver.wire.logs import warn_once
from paramserver.wire.statistics.score_sums import TOLERATED_AUC_ERROR
from paramserver.wire.tensors.overwrites import unchanged

log = logging.getLogger(__name__)

#: `HeldOutData` checks this many blocks in advance. Data with fewer blocks stays in memory.
CHECKED_BLOCKS = 16


class HeldOutData:
    """The test or validation data of a job, with the columns, classes and scaling of the training data.

    The first blocks are read immediately, which finds most mistakes. Large data is read again for each iteration.

    Raises:
        RequestError: if the data are missing or do not match the training data.
        NotReady: if the workers have not read the training data yet.
    """

    def __init__(
        self, job: Job, status: pb.StatusResponse, access: Access, model: Model, key: HeldOut = "test"
    ) -> None:
        if not status.HasField("stats"):
            raise NotReady("the workers have not read the training data yet")
        self._job = job
        self._encoding = encoding_of(job, status)
        self._read = partial(held_out_blocks, job, self._encoding, access, model, key)
        first = [*islice(self._read(), CHECKED_BLOCKS)]
        self._kept = first if len(first) < CHECKED_BLOCKS else None

    def __iter__(self) -> Iterator[Batch]:
        return self._read() if self._kept is None else iter(self._kept)

    def parameters_to_score(self, theta: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
        """Return θ, in the units of training, so that it predicts unseen categories as the saved model will."""
        return parameters_to_predict(self._job, self._encoding, theta)


def in_data_units(status: pb.StatusResponse, theta: dict[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
    """Convert the parameters to the units of the original data, as users expect them; see `linear_units`."""
    job = Job.from_json(status.job_json)
    return to_data_units(job, encoding_of(job, status), theta) if needs_unit_conversion(job) else theta


def scores_of_sites(status: pb.StatusResponse) -> dict[str, float]:
    """Return the test scores that the sites of a job have computed, named as in `evaluate`; empty if there are none."""
    return {f"test_{each.name}": each.value for each in status.test}


def evaluate(job: Job, theta: Mapping[str, NDArray[Any]], blocks: Iterable[Batch], model: Model) -> dict[str, float]:
    """Return the result of `score` for the test data, with names that start with `test_`."""
    return {f"test_{name}": value for name, value in score(model, theta, blocks, job.train.seed).items()}


def score(
    model: Model, theta: Mapping[str, NDArray[Any]], blocks: Iterable[Batch], seed: int, with_loss: bool = False
) -> dict[str, float]:
    """Return the metrics of a model over all blocks, or its loss if it has none.

    PyTorch and JAX models get both, and so does any model `with_loss`.

    Raises:
        ModelError: if the model fails.
        DataError: if a block cannot be read.
    """
    with_loss = with_loss or reads_examples(model)
    total = ScoreTotal()
    for batch in blocks:
        with unchanged(theta.values()):
            params = with_rows(model, theta, batch, seed)
            if with_loss:
                loss, scores = evaluate_model(model, params, batch)
            else:
                scores = metrics(model, params, batch)
                loss = math.nan if scores else loss_of(model, params, batch)
        total.add(loss, scores, batch)
    if total.auc_error > TOLERATED_AUC_ERROR:
        warn_once(
            log,
            f"auc may be off by up to {total.auc_error:.2g}: the predictions are too close together for the histogram "
            f"that is used above {EXACT_AUC_ROWS:,} rows. For an exact auc, score fewer rows",
        )
    loss, values = total.result()
    if with_loss or not values:
        return {"loss": loss, **values}
    return values
