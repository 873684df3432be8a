"""Reads and scores the test data of a job."""

from __future__ import annotations

from typing import Any

from paramserver.models.batches import Batch
from paramserver.models.loading.access import ANY_FILE, Access
from paramserver.models.loading.model_names import load_model
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.shards.scoring import held_out_blocks
from paramserver.training.results.evaluate import evaluate
from paramserver.wire.job.schema import Job


def only_block(job: Job, encoding: Encoding, access: Access = ANY_FILE) -> Batch:
    """Return test data that fits in one block."""
    (batch,) = held_out_blocks(job, encoding, access, load_model(job.task.use, job.task.options, access))
    return batch


def held_out_scores(job: Job, theta: Any, encoding: Encoding, access: Access = ANY_FILE) -> dict[str, float]:
    """Return the test scores of these parameters."""
    model = load_model(job.task.use, job.task.options, access)
    return evaluate(job, theta, held_out_blocks(job, encoding, access, model), model)
