"""A job's initial parameters. One worker computes them and sends them to the servers."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from paramserver.models.batches import Batch
from paramserver.models.embeddings import with_tables_apart
from paramserver.models.model import (
    Model,
    Params,
    check_predictions,
)
from paramserver.wire.errors import ModelError
from paramserver.wire.job.parameter_checks import check_settings
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import Table
from paramserver.worker.data.job_data import JobData


def first_parameters(model: Model, tables: dict[str, Table], data: JobData, batch: Batch) -> tuple[Params, bool]:
    """Return the first θ, and whether the model has computed rows of a table, which then must never be removed.

    θ is computed from the seed and a shard's first batch, or taken from `task.start`.
    An embedding table with initial rows is returned as two tensors; others start empty. See `tensor_names`.

    Raises:
        ModelError: if the model fails, or does not suit the data or the job.
        JobError: if a setting does not suit θ.
    """
    job = data.job
    earlier = data.earlier_model
    rng = np.random.Generator(np.random.Philox(job.train.seed))
    if job.privacy is not None:
        # Zero the batch, so that the initial parameters cannot depend on private data.
        batch = replace(batch, x=np.zeros_like(batch.x), y=np.zeros_like(batch.y), numbers=None, examples=None)
    if data.stats.layout.hashed:
        batch = replace(batch, columns=len(data.stats.columns))
    initial = data.dataset.initial_parameters(rng, batch, data.stats)
    _check_needs_of_model(job, model, tables, initial)
    check_settings(job, [name for name in initial if name not in tables], tables)
    needs_all_rows = not tables.keys().isdisjoint(initial)
    if not tables:
        check_predictions(model, initial, batch)
    if earlier is not None:
        initial = earlier.parameters(job, model, data.stats, data.moments, initial)
    return with_tables_apart(tables, initial), needs_all_rows


def _check_needs_of_model(job: Job, model: Model, tables: dict[str, Table], initial: Params) -> None:
    """Check that the job keeps the rows that the model computes, and averages the tensors that it asks for."""
    server = job.server
    if (server.table_max_rows or server.table_max_age) and (prefilled := sorted(initial.keys() & tables.keys())):
        key = "table_max_rows" if server.table_max_rows else "table_max_age"
        raise ModelError(
            f"server.{key} cannot be combined with {prefilled[0]}, an embedding whose removed rows would begin again "
            f"with 0: leave out {key}"
        )
    needed = getattr(model, "averaged", ())
    averaged = job.optimizer.averaged(needed)
    not_averaged = [name for name in needed if name not in averaged]
    if not_averaged:
        raise ModelError(
            f"{', '.join(not_averaged[:3])} must be averaged, not optimised: set "
            f'groups=[{{"tensors": {not_averaged}, "average": True}}] (in a job file: optimizer.groups = '
            f"[{{ tensors = {not_averaged}, average = true }}])"
        )
