"""The ways to train a job that are compared: other modes, a larger batch. All of them return changes of the job file.

This module imports no processes and no clock.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, TypeAlias

from paramserver.wire.job.schema import Job

#: Values by `section.key` of the job file.
Changes: TypeAlias = Mapping[str, Any]


def with_changes(job: Job, changes: Changes) -> Job:
    """Return the job with these changes."""
    sections = job.model_dump()
    for name, value in changes.items():
        section, _, key = name.partition(".")
        sections[section][key] = value
    return Job.from_dict(sections).in_folder(job.folder)


def async_changes(job: Job) -> Changes:
    """Return changes that make a job asynchronous; {} if it is not synchronous, or must stay synchronous."""
    train = job.train
    if train.mode != "sync" or job.optimizer.uses_line_search or train.is_robust or job.data.shards == 1:
        return {}
    return {"train.mode": "async"}


def twice_the_batch(job: Job) -> Changes:
    """Return changes that double the batch size; {} if a step uses all rows or takes local steps."""
    if not job.data.batch_size or job.optimizer.uses_line_search or job.train.uses_local_steps:
        return {}
    # Only the steps of SGD grow with the gradient, so other optimizers get a smaller factor.
    return {"data.batch_size": 2 * job.data.batch_size, **_with_rate(job, 2 if job.optimizer.name == "sgd" else 2**0.5)}


#: The recipes, by their names in a plan. Each changes how a job learns.
RECIPES = {"twice the batch": twice_the_batch, "async": async_changes}


def for_workers(job: Job, workers: int) -> Changes:
    """Return changes that give each worker a shard, but keep the total batch size; {} if there are enough shards."""
    data = job.data
    if workers <= data.shards or data.shard_weights:
        return {}
    changes = {"data.shards": workers}
    if data.batch_size and data.batch_of == "shard":
        changes["data.batch_size"] = math.ceil(data.batch_size * data.shards / workers)
    elif data.batch_size:
        # A step needs at least one row from every shard.
        changes["data.batch_size"] = max(workers, data.batch_size)
    return {name: value for name, value in changes.items() if value != getattr(data, name.partition(".")[2])}


def as_toml(changes: Changes) -> str:
    """Return the lines for the job file."""
    lines: dict[str, list[str]] = {}
    for name, value in changes.items():
        section, _, key = name.partition(".")
        text = f'"{value}"' if isinstance(value, str) else f"{value}"
        lines.setdefault(section, []).append(f"{key} = {text}")
    return "\n\n".join("\n".join([f"[{section}]", *keys]) for section, keys in lines.items())


def _with_rate(job: Job, factor: float) -> Changes:
    """Return changes that multiply the learning rate."""
    optimizer = job.optimizer
    changes = {"learning_rate": optimizer.learning_rate * factor}
    if optimizer.final_learning_rate:
        changes["final_learning_rate"] = optimizer.final_learning_rate * factor
    return {f"optimizer.{name}": float(f"{rate:.3g}") for name, rate in changes.items()}
