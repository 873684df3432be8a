"""How many pushes make one step of the optimizer outside `sync`, and which programs must say how they are combined."""

from __future__ import annotations

from paramserver.wire.errors import JobError
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.job.schema import Job


def round_size(job: Job) -> int:
    """Return the number of updates of θ that make one step of a new job."""
    return 1 if job.train.mode == "sync" else job.data.shards


def parts_per_step(job: Job, round_size: int, has_tables: bool) -> int:
    """Return the number of pushes that the optimizer has to treat as one step.

    It is 1 if plain SGD adds the pushes up, because their separate updates are then the step of `sync` already.
    """
    return 1 if adds_pushes(job, has_tables) and is_linear(job) else round_size


def step_of(version: int, round_size: int) -> int:
    """Return the number of the step to which the update that has made `version` belongs."""
    return -(-version // round_size)


def adds_pushes(job: Job, has_tables: bool) -> bool:
    """Return whether the gradient of a step is the sum of its pushes, and not their mean.

    With local steps, the workers of a model with tables have divided their changes by the number of shards themselves.
    """
    return job.train.reduce == "sum" or (has_tables and job.train.uses_local_steps)


def is_linear(job: Job) -> bool:
    """Return whether every change of θ is proportional to the gradient."""
    section = job.optimizer
    return all(_is_plain_sgd(section.of_group(group)) for group in (None, *section.groups)) and not section.clip_norm


def check_reduce_is_clear(job: Job) -> None:
    """Refuse a program that has not set `reduce`, if it may be counting. A mean would shrink its counts unnoticed.

    Raises:
        JobError: with both values of `reduce`.
    """
    assert job.program is not None
    section = job.optimizer
    if job.train.reduce == "sum" or round_size(job) == 1 or section.schedule != "constant" or section.warmup_steps:
        return
    for group in section.groups_of([*job.program.tensors, *job.program.tables]).values():
        rate = (group and group.learning_rate) or section.learning_rate
        if rate == 1 and _is_plain_sgd(section.of_group(group)) and not (group and group.average):
            raise JobError(
                f"in mode {job.train.mode}, plain SGD with learning_rate=1 needs the setting reduce. To add the pushes "
                f'up, as for counts, pass reduce="sum". To average them over the {job.data.shards} workers, as for '
                'gradients or federated averaging, pass reduce="mean". With plain gRPC calls, put it into settings_json'
            )


def _is_plain_sgd(rule: OptimizerSection) -> bool:
    return rule.name == "sgd" and not rule.momentum and not rule.weight_decay
