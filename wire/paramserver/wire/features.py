"""Optional features of workers. The core protocol is plain gradients of the whole vector.

A worker names its features in `Join.features`. It gets no job that needs another one, since it would silently compute
the wrong gradients, or leave θ without a validation.
"""

from __future__ import annotations

from paramserver.wire.job import Job
from paramserver.wire.methods import is_own

#: The version of the protocol, see `Join` and `Lead`.
PROTOCOL = 1

#: Needed if the model declares embedding tables. There is no job key for it.
TABLES = "tables"

#: Each feature has the name of the job key that needs it, with a value if values need different abilities. Else every
#: value except the default needs it. `own` stands for a class of the user. docs/wire-format.md explains them.
FEATURES = (
    "data.validation",
    "train.local_steps",
    "train.local_update=difference",
    "wire.push=bf16",
    "wire.push=fp16",
    "wire.push=int8",
    "wire.push=own",
    "wire.pull=bf16",
    "wire.pull=fp16",
    "privacy",
    TABLES,
)

#: The features of `Worker`, whose user would have to take the local steps, or clip each example.
OF_OWN_LOOP = tuple(feature for feature in FEATURES if not feature.startswith(("train.local_", "privacy")))


def needed(job: Job, has_tables: bool = False) -> list[str]:
    """Return the features that a worker needs for a job."""
    return [feature for feature in FEATURES if (has_tables if feature == TABLES else _needs(job, feature))]


def _needs(job: Job, feature: str) -> bool:
    key, _, value = feature.partition("=")
    section_name, _, name = key.partition(".")
    section = getattr(job, section_name)
    if not name:
        return section is not None
    found = getattr(section, name)
    if value == "own":
        return is_own(found)
    return bool(found == value if value else found != type(section).model_fields[name].default)
