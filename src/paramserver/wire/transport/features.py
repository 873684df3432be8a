"""The optional features of workers.

A worker names its features in `Join.features`. It gets no job that needs a feature it lacks, since it would silently
compute the wrong gradients or skip validation. Each key that is declared with `WORKER` is a feature, so a
worker cannot ignore a key that was added after it was written.
"""

from __future__ import annotations

from typing import get_args

from paramserver.wire.job.schema import KEYS, SECTIONS, Job, Key
from paramserver.wire.job.section import is_custom
from paramserver.wire.job.setting import WORKER

# `Join` states the protocol together with the features.
from paramserver.wire.versions import PROTOCOL as PROTOCOL

#: Needed if the model declares embedding tables. There is no job key for it.
TABLES = "tables"

_OPTIONAL_KEYS = [key for key in KEYS if key.declared.reader is WORKER]

#: Each value of these keys is a feature, such as `wire.push=int8`. `own` stands for a user-defined class.
_PER_VALUE_FEATURE_KEYS = ("train.local_update", "wire.push", "wire.pull")


def _feature(key: Key, value: str) -> str:
    if str(key) not in _PER_VALUE_FEATURE_KEYS:
        return str(key)
    return f"{key}=own" if is_custom(value) else f"{key}={value}"


def _features_of(key: Key) -> list[str]:
    if str(key) not in _PER_VALUE_FEATURE_KEYS:
        return [str(key)]
    annotation = SECTIONS[key.section].model_fields[key.name].annotation
    values = [value for value in get_args(annotation) if value != key.default]
    if str(key) == "wire.push":
        values.append("own")
    return [f"{key}={value}" for value in values]


#: All features. docs/wire-format.md#optional-parts explains them.
FEATURES = (*(feature for key in _OPTIONAL_KEYS for feature in _features_of(key)), "privacy", TABLES)


def required_features(job: Job, has_tables: bool = False) -> list[str]:
    """Return the features that a worker needs for a job."""
    features = [_feature(key, value) for key in _OPTIONAL_KEYS if (value := job.value_of(key)) != key.default]
    if job.privacy is not None:
        features.append("privacy")
    if has_tables:
        features.append(TABLES)
    return features
