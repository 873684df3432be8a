"""Turns keywords into the sections of a job, for `train`, `connect` and `Create`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.wire.errors import JobError, did_you_mean
from paramserver.wire.job.schema import KEYS, SECTIONS, Key
from paramserver.wire.job.schema_errors import OPTIONS_OF_EXAMPLES, use_example
from paramserver.wire.job.setting import PROGRAM, Kind

#: Settings by section, as in a job file.
Sections = dict[str, dict[str, Any]]

#: Advice for names that other libraries use, where suggesting a similar name would not help.
_FAMILIAR_NAMES = {
    "lr": "use learning_rate",
    "eps": "use epsilon",
    **dict.fromkeys(("betas", "b1", "b2"), "use beta1 and beta2"),
    "random_state": "use seed",
    **dict.fromkeys(("n_jobs", "world_size"), "use workers, the number of worker processes"),
    "compression": "use push and pull",
    "pushes": "use updates",
    **{option: use_example("train.aggregate", method) for option, method in OPTIONS_OF_EXAMPLES.items()},
}


def keyword_of(key: Key) -> str:
    """Return the keyword of a key, which is its name without the section."""
    return "optimizer" if str(key) == "optimizer.name" else key.name


def _by_keyword() -> dict[str, Key]:
    keys: dict[str, Key] = {}
    for key in KEYS:
        # `train` has arguments of its own for the model and the data, and takes privacy only as a whole section.
        is_argument = key.section == "privacy" or key.name in ("use", "options", "source", "test", "validation")
        if not is_argument and keys.setdefault(keyword_of(key), key) is not key:
            raise TypeError(f"{key} and {keys[key.name]} would have the same keyword: rename one of them")
    return keys


#: The key of each keyword.
KEYWORDS = _by_keyword()


def add_keywords(sections: Sections, keywords: Mapping[str, Any], kind: Kind, others: Collection[str] = ()) -> None:
    """Put keywords into the sections of a job. `Job` checks their values later.

    Args:
        sections: the settings so far. They are changed in place.
        keywords: keys without their sections, such as `learning_rate`, or whole sections as dicts. None unsets a key.
        kind: the kind of the job.
        others: the caller's other arguments, which an error may suggest.

    Raises:
        JobError: if a keyword is unknown, or belongs to another kind of job.
    """
    for keyword, value in keywords.items():
        is_section = keyword in (*SECTIONS, "privacy") and (keyword not in KEYWORDS or isinstance(value, Mapping))
        if not is_section:
            _put(sections, _key_of(keyword, kind, others), value, kind)
        elif value is not None:
            _put_section(sections, keyword, value, kind)


def _key_of(keyword: str, kind: Kind, others: Collection[str]) -> Key:
    if keyword in KEYWORDS:
        return KEYWORDS[keyword]
    if keyword in _FAMILIAR_NAMES:
        raise JobError(f"unknown setting {keyword!r}: {_FAMILIAR_NAMES[keyword]}")
    allowed = [*others, *(name for name, key in KEYWORDS.items() if kind in key.declared.kinds)]
    where = "See docs/programs.md#settings" if kind is PROGRAM else "help(paramserver.train) lists the settings"
    raise JobError(f"unknown setting {keyword!r:.80}{did_you_mean(keyword, allowed) or '.'} {where}")


def _put_section(sections: Sections, section: str, values: Any, kind: Kind) -> None:
    keys = {key.name: key for key in KEYS if key.section == section}
    if not any(kind in key.declared.kinds for key in keys.values()):
        raise JobError(f"{section} {next(iter(keys.values())).declared.why_refused(kind)}")
    if not isinstance(values, Mapping):
        raise JobError(f"{section} is {values!r:.80}; a dict of keys of this section is expected")
    sections[section] = sections.get(section) or {}
    for name, value in values.items():
        if name in keys:
            _put(sections, keys[name], value, kind)
        else:
            # `Job` explains an unknown key, and names the section that has it.
            sections[section][name] = value


def _put(sections: Sections, key: Key, value: Any, kind: Kind) -> None:
    if value is None:
        sections.get(key.section, {}).pop(key.name, None)
        return
    value = to_job_value(value)
    reason = key.declared.why_refused(kind)
    # Allow a default value, except in a program, where even `batch_size=256` would be ignored.
    if reason and (kind is PROGRAM or value != key.default):
        raise JobError(f"{keyword_of(key)} {reason}")
    annotation = SECTIONS[key.section].model_fields[key.name].annotation if key.section in SECTIONS else None
    # Convert the numbers of columns to strings.
    if annotation is str and isinstance(value, int):
        value = str(value)
    elif annotation == list[str] and isinstance(value, list):
        value = [*map(str, value)]
    sections.setdefault(key.section, {})[key.name] = value


def to_job_value(value: Any) -> Any:
    """Convert numpy numbers, tuples and paths to the types of a job file."""
    if isinstance(value, np.generic):
        return value.item()
    # The last test is for the columns of pandas.
    if isinstance(value, tuple | range | np.ndarray) or hasattr(value, "to_list"):
        return [to_job_value(item) for item in value]
    return str(value) if isinstance(value, Path) else value
