"""Scores parameters on the test data of a job."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.embeddings import with_rows
from paramserver.models.framework_model import reads_examples
from paramserver.models.loading.access import Access
from paramserver.models.loading.model_names import load_model
from paramserver.models.model import Model, loss_of, metrics
from paramserver.models.model import evaluate as evaluate_model
from paramserver.tabular.linear_units import needs_unit_conversion, to_data_units
from paramserver.tabular.shards import scoring
from paramserver.tabular.training_data import encoding_of
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady
from paramserver.wire.job.schema import Job


def open_test(job: Job, status: pb.StatusResponse, access: Access, model: Model | None = None) -> Batch:
    """Return `data.test` as one batch, with the columns, classes and scaling of the training data.

    Pass the job's model as `model` if it is already loaded.

    Raises:
        RequestError: if the test data are missing or do not match the training data.
        NotReady: if the workers have not read the training data yet.
    """
    if not status.HasField("stats"):
        raise NotReady("the workers have not read the training data yet")
    return scoring.open_test(job, encoding_of(job, status), access, model=model)


def in_data_units(status: pb.StatusResponse, theta: dict[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
    """Convert the parameters to the units of the original data, as users expect them; see `linear_units`."""
    job = Job.from_json(status.job_json)
    return to_data_units(job, encoding_of(job, status), theta) if needs_unit_conversion(job) else theta


def scores_of_sites(status: pb.StatusResponse) -> dict[str, float]:
    """Return the test scores that the sites of a job have computed, named as in `evaluate`; empty if there are none."""
    return {f"test_{each.name}": each.value for each in status.test}


def evaluate(
    job: Job, theta: Mapping[str, NDArray[Any]], batch: Batch, access: Access, model: Model | None = None
) -> dict[str, float]:
    """Return the metrics of the model on the batch, or `test_loss` if it has none. Their names start with `test_`.

    Pass the job's model as `model` if it is already loaded.

    Raises:
        ModelError: if the model cannot be loaded, or fails.
    """
    model = load_model(job.task.use, job.task.options, access) if model is None else model
    return {f"test_{name}": value for name, value in score(model, theta, batch, job.train.seed).items()}


def score(model: Model, theta: Mapping[str, NDArray[Any]], batch: Batch, seed: int) -> dict[str, float]:
    """Return the metrics of a model on a batch, or its loss if it has none. PyTorch and JAX models get both.

    Raises:
        ModelError: if it fails.
    """
    params = with_rows(model, theta, batch, seed)
    if reads_examples(model):
        loss, scores = evaluate_model(model, params, batch)
        return {"loss": loss, **scores}
    return dict(metrics(model, params, batch)) or {"loss": loss_of(model, params, batch)}
