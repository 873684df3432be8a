"""Optional features of workers. The core protocol is plain gradients of the whole vector.

A worker names its features in `Join.features`. It gets no job that needs a feature it lacks, since it would silently
compute the wrong gradients or skip validation.
"""

from __future__ import annotations

from collections.abc import Callable

from paramserver.wire.job import Job
from paramserver.wire.methods import is_own

#: The version of the protocol, see `Join` and `Lead`.
PROTOCOL = 1

#: Needed if the model declares embedding tables. There is no job key for it.
TABLES = "tables"

#: Whether a job needs a feature. Features are named after the job key that needs them, and `own` stands for a class of
#: the user. docs/wire-format-optional.md explains them.
_IS_NEEDED: dict[str, Callable[[Job], bool]] = {
    "data.validation": lambda job: bool(job.data.validation),
    "train.local_steps": lambda job: job.train.local_steps > 1,
    "train.local_update=difference": lambda job: job.train.local_update == "difference",
    "wire.push=bf16": lambda job: job.wire.push == "bf16",
    "wire.push=fp16": lambda job: job.wire.push == "fp16",
    "wire.push=int8": lambda job: job.wire.push == "int8",
    "wire.push=own": lambda job: is_own(job.wire.push),
    "wire.pull=bf16": lambda job: job.wire.pull == "bf16",
    "wire.pull=fp16": lambda job: job.wire.pull == "fp16",
    "privacy": lambda job: job.privacy is not None,
}

FEATURES = (*_IS_NEEDED, TABLES)

#: The features of `Worker`. Local steps and privacy are left out, since the user's loop would have to implement them.
OF_OWN_LOOP = tuple(feature for feature in FEATURES if not feature.startswith(("train.local_", "privacy")))


def needed(job: Job, has_tables: bool = False) -> list[str]:
    """Return the features that a worker needs for a job."""
    features = [feature for feature, is_needed in _IS_NEEDED.items() if is_needed(job)]
    return [*features, TABLES] if has_tables else features
