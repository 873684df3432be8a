"""Turns the keywords of `ps.connect` into a job, and back. The server does the same for `Create`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paramserver.wire.errors import JobError, TensorError
from paramserver.wire.job.keywords import KEYWORDS, Sections, add_keywords
from paramserver.wire.job.length import counts_updates
from paramserver.wire.job.optimizer_section import fill_in_optimizer
from paramserver.wire.job.parameter_checks import check_settings
from paramserver.wire.job.program_section import FIXED_SETTINGS, MODEL_PREFIX
from paramserver.wire.job.schema import MAX_STEPS, SECTIONS, Job
from paramserver.wire.job.setting import PROGRAM
from paramserver.wire.tensors.embeddings import Table, check_tables
from paramserver.wire.tensors.layout import Layout

#: Keys that follow from other arguments of a program, and the advice for a user who sets them.
_DERIVED_KEYS = {
    ("data", "shards"): "use workers, the number of ranks",
    ("server", "servers"): "leave it out, because the number follows from the addresses",
}


def program_job(
    shapes: Mapping[str, tuple[int, ...]],
    tables: Mapping[str, Table],
    workers: int,
    has_ranks: bool,
    settings: Mapping[str, Any],
    servers: int = 1,
    fingerprint: Mapping[str, str] | None = None,
) -> Job:
    """Return the job of a program.

    Args:
        shapes: of the dense tensors, by name.
        settings: keys of the job without their sections, such as `learning_rate`. Without `steps` and `updates`, there
            is no limit.
        servers: the number of servers whose addresses the workers have.
        fingerprint: see `ProgramSection`.

    Raises:
        RequestError: if a setting is unknown, invalid or needs a model, or a name or shape is not allowed.
    """
    sections: Sections = {name: dict(FIXED_SETTINGS.get(name, {})) for name in SECTIONS}
    add_keywords(sections, settings, PROGRAM, others=["workers"])
    for (section, key), advice in _DERIVED_KEYS.items():
        if key in sections[section]:
            raise JobError(f"{key} is not a setting of a program: {advice}")
    if sections["train"].get("steps") == MAX_STEPS:
        # No job gets that far, and a stored job with this length is read as endless.
        del sections["train"]["steps"]
    sections["data"]["shards"] = workers
    sections["server"]["servers"] = servers
    sections["server"].setdefault("absent_s", 0.0)
    fill_in_optimizer(sections["optimizer"])
    sections["program"] = {
        "tensors": {name: list(shape) for name, shape in shapes.items()},
        "tables": {name: {"dim": table.dim, "scale": table.scale} for name, table in tables.items()},
        "has_ranks": has_ranks,
        "fingerprint": dict(fingerprint or {}),
    }
    job = Job.from_dict(sections, origin="settings").with_all_set()
    check_parameters(job)
    return job


def check_parameters(job: Job) -> None:
    """Check the tensors and tables of a program's job.

    Raises:
        RequestError: if there are none, a name or shape is not allowed, or a setting does not suit them.
    """
    try:
        layout = layout_of(job)
        tables = tables_of(job)
    except TensorError as error:
        raise JobError(f"init: {error}") from None
    tensors = [tensor.name for tensor in layout.tensors]
    if tables:
        check_tables(tables, tensors)
    elif not layout.size:
        raise JobError("init has no values: give the first parameters by name")
    check_settings(job, tensors, tables)


def layout_of(job: Job) -> Layout:
    """Return the layout of a program's dense tensors."""
    assert job.program is not None
    return Layout(sorted(job.program.tensors.items()), job.train.dtype)


def tensor_order(job: Job) -> list[str]:
    """Return the names of a program's dense tensors, in the order in which callers get them."""
    assert job.program is not None
    return list(job.program.tensors)


def tables_of(job: Job) -> dict[str, Table]:
    """Return the tables of a program, in the order of the layout."""
    assert job.program is not None
    return {name: Table(table.dim, table.scale) for name, table in sorted(job.program.tables.items())}


def model_metadata(job: Job) -> dict[str, str]:
    """Return the entries of a program's fingerprint that belong in its exported file; none for other jobs."""
    fingerprint = {} if job.program is None else job.program.fingerprint
    return {name: value for name, value in fingerprint.items() if name.startswith(MODEL_PREFIX)}


def settings_of(job: Job) -> dict[str, Any]:
    """Return the settings with which `program_job` makes this job."""
    sections = job.model_dump()
    return {
        keyword: sections[key.section][key.name]
        for keyword, key in KEYWORDS.items()
        if PROGRAM in key.declared.kinds and (key.section, key.name) not in _DERIVED_KEYS
    }


def ranks_may_leave(job: Job) -> bool:
    """Return whether the job needs none of its ranks: no step waits for one, and none has steps to complete."""
    return counts_updates(job) and not job.train.weighted


def waits_for_ranks(job: Job) -> bool:
    """Return whether a new job waits for all ranks to connect before it gives out its first step."""
    return job.program is not None and job.program.has_ranks and job.train.updates is not None


def uses_first_init(job: Job) -> bool:
    """Return whether the first `init` to arrive counts, because the program can train without rank 0."""
    return job.program is not None and (job.train.mode != "sync" or job.train.backup_workers > 0)


def explain_ignored_init(job: Job, how_to_rename: str = "choose another name") -> str:
    """Return the warning for a rank 0 whose `init` differs from the job's first θ."""
    if uses_first_init(job) and job.data.shards > 1:
        return (
            "this rank's init is ignored, because the job took the first init that arrived, which had other values. "
            "To use it, start a new run in which the other ranks pass the same init, or neither init nor tables"
        )
    return f"init is ignored, because the job already has other values. To use it, {how_to_rename}"


def heartbeat_interval_s(job: Job) -> float:
    """Return the longest interval between the messages of a program's worker. Silence shows that a worker may be gone.

    Beyond a hundred workers, the interval grows, so that the server's cost for all heartbeats stays the same.
    """
    return max(1.0, job.data.shards / 100)


def ends_by_rule(job: Job) -> bool:
    """Return whether the job may be done while workers are in a step, whose pushes then do not count."""
    has_rule = job.stop.target_loss is not None or job.stop.tolerance or job.stop.max_seconds
    return bool(has_rule or job.train.updates is not None or job.optimizer.uses_line_search)


def why_invalid_push(job: Job, is_empty: bool, has_loss: bool) -> str:
    """Return why a program cannot push without examples, or without a loss; empty if it can."""
    if is_empty:
        if job.train.is_robust:
            return f"a step without a gradient cannot be combined with aggregate = {job.train.aggregate!r}"
    elif not has_loss and (job.stop.target_loss is not None or job.optimizer.uses_line_search):
        setting = "the optimizer lbfgs" if job.optimizer.uses_line_search else "target_loss"
        return f"{setting} needs the loss: send it with each push"
    return ""


def key_that_drops_pushes(settings: Mapping[str, Any]) -> str:
    """Return a setting with which late pushes do not count, so that it rules out `repeat=False`; empty if none."""
    return next((name for name in ("max_delay", "backup_workers") if settings.get(name)), "")
