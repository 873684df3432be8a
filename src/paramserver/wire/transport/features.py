"""The optional features of workers.

A worker names its features in `Join.features`. It gets no job that needs a feature it lacks, since it would silently
compute the wrong gradients or skip validation. Every job key requires a feature unless it is exempted below, so a
worker cannot ignore a key that was added after it was written.
"""

from __future__ import annotations

from typing import get_args

from paramserver.wire.job.schema import SECTIONS, Job
from paramserver.wire.job.section import is_custom

# `Join` states the protocol together with the features.
from paramserver.wire.versions import PROTOCOL as PROTOCOL

#: Needed if the model declares embedding tables. There is no job key for it.
TABLES = "tables"

#: The keys that every worker must implement.
CORE_KEYS = (
    "task.use",
    "task.options",
    "data.source",
    "data.label",
    "data.shards",
    "data.batch_size",
    "data.batch_of",
    "data.standardize",
    "train.seed",
    "train.dtype",
    "optimizer.name",
)

#: Keys that only the server or the client reads, and keys that are part of another key's feature.
_EXEMPT_KEYS = {
    "task": "",
    "data": "test validate_every",
    "train": "mode backup_workers staleness max_delay staleness_scaling weighted reduce aggregate refuse_norm "
    "epochs steps updates min_steps local_learning_rate",
    "optimizer": "learning_rate momentum nesterov weight_decay beta1 beta2 epsilon rho initial_accumulator l1 l2 beta "
    "clip_norm schedule warmup_steps decay_steps decay_rate final_learning_rate groups",
    "wire": "exact_every",
}

#: Each value of these keys is a feature, such as `wire.push=int8`. `own` stands for a user-defined class.
_PER_VALUE_FEATURE_KEYS = ("train.local_update", "wire.push", "wire.pull")


def _optional_keys(section: str) -> list[str]:
    names = SECTIONS[section].model_fields
    without = _EXEMPT_KEYS[section].split()
    return [name for name in names if name not in without and f"{section}.{name}" not in CORE_KEYS]


def _feature(key: str, value: str) -> str:
    if key not in _PER_VALUE_FEATURE_KEYS:
        return key
    return f"{key}=own" if is_custom(value) else f"{key}={value}"


def _features_of(section: str, name: str) -> list[str]:
    key = f"{section}.{name}"
    if key not in _PER_VALUE_FEATURE_KEYS:
        return [key]
    field = SECTIONS[section].model_fields[name]
    values = [value for value in get_args(field.annotation) if value != field.default]
    if key == "wire.push":
        values.append("own")
    return [f"{key}={value}" for value in values]


_OPTIONAL = [(section, name) for section in _EXEMPT_KEYS for name in _optional_keys(section)]

#: All features. docs/wire-format.md#optional-parts explains them.
FEATURES = (*(feature for key in _OPTIONAL for feature in _features_of(*key)), "privacy", TABLES)


def required_features(job: Job, has_tables: bool = False) -> list[str]:
    """Return the features that a worker needs for a job."""
    settings = job.non_defaults()
    features = [
        _feature(f"{section}.{name}", settings[section][name])
        for section, name in _OPTIONAL
        if name in settings.get(section, ())
    ]
    if job.privacy is not None:
        features.append("privacy")
    if has_tables:
        features.append(TABLES)
    return features
