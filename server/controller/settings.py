"""Checks a change of settings against the running job. `Job.with_changes` has already checked the values."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from paramserver.server.engine.engine import Engine
from paramserver.server.partition.partition import Partition
from paramserver.server.partition.worker_session import Session
from paramserver.wire.errors import JobError, NotReady
from paramserver.wire.job.program import key_that_drops_pushes, settings_of
from paramserver.wire.job.schema import Job


def check_changes(job: Job, names: Collection[str], engine: Engine, partition: Partition) -> None:
    """Check that new values of the named keys would do what they say; `job` has these values.

    Raises:
        JobError: if one would not.
        NotReady: if that is not known before the first parameters.
    """
    if "learning_rate" in names and (reason := _why_rate_is_fixed(job)):
        raise JobError(f"learning_rate cannot change in this job, because {reason}: start a new job with that rate")
    for name in ("table_max_rows", "table_max_age"):
        if name in names and getattr(job.server, name):
            _check_table_limit(name, job, engine, partition)


def check_workers(job: Job, sessions: Iterable[Session]) -> None:
    """Raise `JobError` if the changed job would make a worker with `repeat=False` repeat or lose steps."""
    for session in sessions:
        if session.join.cannot_repeat and (name := key_that_drops_pushes(settings_of(job))):
            raise JobError(
                f"{name} cannot be set, because it drops late pushes, and worker {session.name} has repeat=False: "
                "first reconnect all workers with repeat=True"
            )


def _why_rate_is_fixed(job: Job) -> str:
    optimizer = job.optimizer
    if optimizer.uses_line_search:
        return f"{optimizer.name} finds the length of its steps by itself"
    if optimizer.record.has_fixed_rate:
        return f"the state of {optimizer.name} assumes a constant rate"
    if optimizer.final_learning_rate and any(group.learning_rate for group in optimizer.groups):
        return "with final_learning_rate, that would also change the schedule of groups that have their own rate"
    if job.train.uses_local_steps:
        return "its workers take local steps with the rate that they got at the start"
    return ""


def _check_table_limit(name: str, job: Job, engine: Engine, partition: Partition) -> None:
    if job.program is None and partition.store is None:
        raise NotReady(f"the job has no parameters yet: set {name} after training has started")
    if not (partition.has_tables or (job.program is not None and job.program.tables)):
        raise JobError(f"{name} limits embedding tables, but this job has none")
    if engine.needs_all_rows:
        raise JobError(
            f"{name} cannot be set, because the model initialises an embedding itself, and a dropped row would "
            "restart at 0"
        )
