"""Turns the keywords of `ps.connect` into a job, and back. The server does the same for `Create`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paramserver.wire.errors import JobError, TensorError, did_you_mean
from paramserver.wire.job.identity import differences
from paramserver.wire.job.length import counts_updates
from paramserver.wire.job.optimizer_section import ADAMW_DECAY, DEFAULT_LEARNING_RATES
from paramserver.wire.job.program_section import FIXED_SETTINGS, why_refused
from paramserver.wire.job.schema import MAX_STEPS, SECTIONS, Job
from paramserver.wire.tensors.embeddings import Table, check_job, check_tables
from paramserver.wire.tensors.layout import Layout


def _keywords() -> dict[str, tuple[str, str]]:
    places = {key: (name, key) for name, section in SECTIONS.items() for key in section.model_fields}
    places["optimizer"] = places.pop("name")
    places["privacy"] = ("privacy", "")
    return places


#: The section and the key of each keyword, including those that a program cannot use.
_JOB_KEYS = _keywords()
_ALLOWED_KEYWORDS = [keyword for keyword, place in _JOB_KEYS.items() if not why_refused(*place)]

#: What other libraries call our keywords.
_SYNONYMS = {"lr": "learning_rate", "world_size": "workers", "shards": "workers", "compression": "push"}
_SYNONYMS |= {"pushes": "updates"}


def program_job(
    shapes: Mapping[str, tuple[int, ...]],
    tables: Mapping[str, Table],
    workers: int,
    has_ranks: bool,
    settings: Mapping[str, Any],
) -> Job:
    """Return the job of a program.

    Args:
        shapes: of the dense tensors, by name.
        settings: keys of the job without their sections, such as `learning_rate`. Without `steps` and `updates`, there
            is no limit.

    Raises:
        RequestError: if a setting is unknown, invalid or needs a model, or a name or shape is not allowed.
    """
    sections: dict[str, Any] = {name: dict(FIXED_SETTINGS.get(name, {})) for name in SECTIONS}
    sections["data"]["shards"] = workers
    sections["server"]["absent_s"] = 0.0
    for keyword, value in settings.items():
        section, key = _resolve_keyword(keyword)
        sections[section][key] = value
    if sections["train"].get("steps") is None and sections["train"].get("updates") is None:
        sections["train"]["steps"] = MAX_STEPS
    _add_optimizer_defaults(sections["optimizer"])
    sections["program"] = {
        "tensors": {name: list(shape) for name, shape in shapes.items()},
        "tables": {name: {"dim": table.dim, "scale": table.scale} for name, table in tables.items()},
        "has_ranks": has_ranks,
    }
    job = Job.from_dict(sections, origin="settings").with_all_set()
    check_parameters(job)
    return job


def _resolve_keyword(keyword: str) -> tuple[str, str]:
    if keyword in _SYNONYMS:
        raise JobError(f"unknown setting {keyword!r}, did you mean {_SYNONYMS[keyword]!r}?")
    if keyword not in _JOB_KEYS:
        hint = did_you_mean(keyword, _ALLOWED_KEYWORDS) or "."
        raise JobError(f"unknown setting {keyword!r:.80}{hint} See docs/pull-push.md#settings")
    if reason := why_refused(*_JOB_KEYS[keyword]):
        raise JobError(f"{keyword} {reason}")
    return _JOB_KEYS[keyword]


def _add_optimizer_defaults(optimizer: dict[str, Any]) -> None:
    name = str(optimizer.get("name"))
    if name in DEFAULT_LEARNING_RATES:
        optimizer.setdefault("learning_rate", DEFAULT_LEARNING_RATES[name])
    if name == "adamw":
        optimizer.setdefault("weight_decay", ADAMW_DECAY)


def check_parameters(job: Job) -> None:
    """Check the tensors and tables of a program's job.

    Raises:
        RequestError: if there are none, a name or shape is not allowed, or a setting does not work with tables.
    """
    try:
        layout = layout_of(job)
        tables = tables_of(job)
    except TensorError as error:
        raise JobError(f"init: {error}") from None
    if tables:
        check_tables(tables, (tensor.name for tensor in layout.tensors))
        check_job(job, tables)
    elif not layout.size:
        raise JobError("init has no values: give the first parameters by name")


def layout_of(job: Job) -> Layout:
    """Return the layout of a program's dense tensors."""
    assert job.program is not None
    return Layout(sorted(job.program.tensors.items()), job.train.dtype)


def tables_of(job: Job) -> dict[str, Table]:
    """Return the tables of a program, in the order of the layout."""
    assert job.program is not None
    return {name: Table(table.dim, table.scale) for name, table in sorted(job.program.tables.items())}


def settings_of(job: Job) -> dict[str, Any]:
    """Return the settings with which `program_job` makes this job."""
    sections = job.model_dump()
    places = {keyword: _JOB_KEYS[keyword] for keyword in _ALLOWED_KEYWORDS}
    return {keyword: sections[section][key] for keyword, (section, key) in places.items()}


def differing_arguments(saved: Job, job: Job) -> list[str]:
    """Return a phrase for each argument in which two programs differ, such as "learning_rate is 0.2, not 0.1"."""
    return differences(_arguments_of(saved), _arguments_of(job))


def _arguments_of(job: Job) -> dict[str, str]:
    assert job.program is not None
    arguments = {keyword: repr(value) for keyword, value in settings_of(job).items()}
    if job.train.steps == MAX_STEPS:
        arguments["steps"] = "unlimited"
    arguments["workers"] = str(job.data.shards)
    arguments["rank"] = "a number" if job.program.has_ranks else "None"
    for name, shape in job.program.tensors.items():
        arguments[f"the shape of {name!r} in init"] = str(tuple(shape))
    for name, table in job.program.tables.items():
        arguments[f"table {name!r}"] = f"Table({table.dim}, {table.scale})"
    return arguments


def ranks_may_leave(job: Job) -> bool:
    """Return whether the job needs none of its ranks: no step waits for one, and none has steps to complete."""
    return counts_updates(job) and not job.train.weighted


def why_invalid_push(job: Job, samples: int, has_loss: bool) -> str:
    """Return why a program cannot push with this number of samples, or without a loss; empty if it can."""
    if not samples:
        if job.train.is_robust:
            return f"a step without a gradient cannot be combined with aggregate = {job.train.aggregate!r}"
    elif not has_loss and (job.stop.target_loss is not None or job.optimizer.uses_line_search):
        setting = "the optimizer lbfgs" if job.optimizer.uses_line_search else "target_loss"
        return f"{setting} needs the loss: send it with each push"
    return ""
