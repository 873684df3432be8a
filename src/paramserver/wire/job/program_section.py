"""The `program` section of a job, and the settings that a program's job supports.

A program brings its own data and computes its own gradients, with `ps.connect` or the calls of pull_push.proto. Its job
has no model and no data source, and one shard for each worker.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import Field

from paramserver.wire.job.section import Section

#: `task.use` and `data.source` of a program's job.
PROGRAM = "program"

_NEEDS_MODEL = "needs a model or data, but here your program computes the gradients: do this in your loop"
_HAS_NO_DEADLINE = "does not apply, because a step of a program may take any time: leave it out"
_HAS_NO_EPOCHS = "needs the size of the data, which only your program knows: give steps instead"

#: Why a program cannot use a key, or any key of a section.
_REFUSAL_REASONS = {
    "task": _NEEDS_MODEL,
    "data": _NEEDS_MODEL,
    "privacy": _NEEDS_MODEL,
    "train.epochs": _HAS_NO_EPOCHS,
    "train.min_steps": _HAS_NO_EPOCHS,
    "train.local_steps": _NEEDS_MODEL,
    "train.local_update": _NEEDS_MODEL,
    "train.local_learning_rate": _NEEDS_MODEL,
    "optimizer.curvature": _NEEDS_MODEL,
    "stop.early_stopping": _NEEDS_MODEL,
    "stop.watch": _NEEDS_MODEL,
    "server.lease_s": _HAS_NO_DEADLINE,
    "server.stuck_s": _HAS_NO_DEADLINE,
    "server.balance": _HAS_NO_DEADLINE,
}

#: The values that every program's job has.
FIXED_SETTINGS: Mapping[str, Mapping[str, Any]] = {
    "task": {"use": PROGRAM},
    "data": {"source": PROGRAM, "batch_size": 0},
    "server": {"balance": "processes"},
}


class TableShape(Section):
    """An embedding table of a program; see `Table`."""

    dim: int
    scale: float


class ProgramSection(Section):
    """What the workers of a program must agree on, besides the other keys of the job."""

    #: The shape of each dense tensor. The flat vector has them in the order of their names.
    tensors: dict[str, Annotated[list[int], Field(fail_fast=True)]]
    tables: dict[str, TableShape]
    #: Whether each worker has a rank and its own data. Otherwise the workers are interchangeable.
    has_ranks: bool


def why_refused(section: str, key: str) -> str:
    """Return why a program cannot set a key, as the rest of a sentence that begins with it; empty if it can."""
    return _REFUSAL_REASONS.get(section) or _REFUSAL_REASONS.get(f"{section}.{key}", "")
