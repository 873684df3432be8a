"""Scores parameters on the test data of a job."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.data.encoding import Encoding, Standardizer
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady
from paramserver.wire.job import Job
from paramserver.wire.moments import Moments
from paramserver.worker.models import Model, load_model, loss_of, metrics, reads_examples, with_rows
from paramserver.worker.models import evaluate as evaluate_model
from paramserver.worker.shards import shard
from paramserver.worker.shards.batches import Batch


def open_test(job: Job, status: pb.StatusResponse, base: Path, model: Model | None = None) -> Batch:
    """Return `data.test` as one batch, with the columns, classes and scaling of the training data.

    Pass the job's model as `model` if it is already loaded.

    Raises:
        RequestError: if the test data are missing or do not match the training data.
        NotReady: if the workers have not read the training data yet.
    """
    if not status.HasField("stats"):
        raise NotReady("the workers have not read the training data yet")
    return shard.open_test(job, encoding_of(job, status), base, model=model)


def encoding_of(job: Job, status: pb.StatusResponse) -> Encoding:
    """Return the encoding of the job's data from a status that has the `stats` field."""
    return Encoding(job.data, status.stats, scaling_of(status))


def scaling_of(status: pb.StatusResponse) -> Standardizer | None:
    """Return mean and deviation of every column from a status; None if the job does not need them."""
    if not status.moments:
        return None
    flat = np.frombuffer(status.moments, "<f8").astype(np.float64)
    return Standardizer.from_moments(Moments.from_flat(status.stats.rows, flat))


def evaluate(
    job: Job, theta: Mapping[str, NDArray[Any]], batch: Batch, base: Path, model: Model | None = None
) -> dict[str, float]:
    """Return the metrics of the model on the batch, or `test_loss` if it has none. Their names start with `test_`.

    Pass the job's model as `model` if it is already loaded.

    Raises:
        ModelError: if the model cannot be loaded, or fails.
    """
    model = load_model(job.task.use, job.task.options, base) if model is None else model
    return {f"test_{name}": value for name, value in score(model, theta, batch, job.train.seed).items()}


def score(model: Model, theta: Mapping[str, NDArray[Any]], batch: Batch, seed: int) -> dict[str, float]:
    """Return the metrics of a model on a batch, or its loss if it has none. PyTorch and JAX models get both.

    Raises:
        ModelError: if it fails.
    """
    params = with_rows(model, theta, batch, seed)
    if reads_examples(model):
        loss, scores = evaluate_model(model, params, batch)
        return {"loss": loss} | scores
    return metrics(model, params, batch) or {"loss": loss_of(model, params, batch)}
