"""The `program` section of a job.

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

#: The values that every program's job has.
FIXED_SETTINGS: Mapping[str, Mapping[str, Any]] = {
    "task": {"use": PROGRAM},
    "data": {"source": PROGRAM, "batch_size": 0},
    "server": {"balance": "processes"},
}

#: Marks the entries of a fingerprint that describe the model. Exported files have them as metadata. Older jobs lack
#: them, so they are compared only if the stored job has them.
MODEL_PREFIX = "model."

#: An entry of a PyTorch loop with tables on the meta device. It says that their scales follow the program's `nn.init`.
FOLLOWS_INIT = f"{MODEL_PREFIX}follows_init"


class TableShape(Section):
    """An embedding table of a program; see `Table`."""

    dim: int
    scale: float


class ProgramSection(Section):
    """What the workers of a program must agree on, besides the other keys of the job."""

    #: The shape of each dense tensor, in the order of the `init` that created the job. Callers get them in this order,
    #: but the flat vector has them in the order of their names.
    tensors: dict[str, Annotated[list[int], Field(fail_fast=True)]]
    tables: dict[str, TableShape]
    #: Whether each worker has a rank and its own data. Otherwise the workers are interchangeable.
    has_ranks: bool
    #: Whatever else the program wants its workers to agree on, as text by name. The server only compares it.
    fingerprint: dict[str, str] = Field(default_factory=dict)
