"""Rewrites settings in messages as arguments of `train`: `standardize=True` instead of `data.standardize = true`.

The messages are written for job files. A program without a job file gets them in the syntax of its Python call.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar

from paramserver.client.settings.keywords import Settings
from paramserver.wire.errors import JobFailed, RequestError
from paramserver.wire.job import Job

_Function = TypeVar("_Function", bound=Callable[..., Any])

#: Keys whose argument of `train` has a different name.
_RENAMED = {"task.use": "model", "data.source": "data", "optimizer.name": "optimizer", "server.partitions": "servers"}

_SECTIONS = {name: field.annotation for name, field in Job.model_fields.items() if name not in ("versions", "privacy")}
_KEYS = "|".join(f"{name}\\.{key}" for name, kind in _SECTIONS.items() for key in kind.model_fields)  # type: ignore[union-attr]
_VALUE = r"""\[\{.*?\}\]|\[[^\]]*\]|"[^"]*"|'[^']*'|true|false|-?\d+(?:\.\d+)?(?:e[+-]?\d+)?"""
#: A key with its section, or a key or an option with a value. Quoted strings can be names of columns or files.
_SETTING = re.compile(
    rf"""(?:(?<![\w./'"])|(?<=^train\(\): '))(?P<key>{_KEYS})(?!\w|[./]\w)(?: = (?P<value>{_VALUE}))?"""
    rf"""|(?<![\w./'"])(?:the option )?(?P<name>{"|".join(Settings.__annotations__)}) = (?P<its_value>{_VALUE})""",
    re.MULTILINE,
)
#: Matches the start of a message about several keys of a section.
_SECTION = re.compile(rf"^(train\(\): )(?:{'|'.join(_SECTIONS)}): ", re.MULTILINE)


def in_python(message: str) -> str:
    """Return a message about settings with the names and values that they have in Python."""
    return _SETTING.sub(_argument, _SECTION.sub(r"\1", message))


def speaks_python(train: _Function) -> _Function:
    """Apply `in_python` to the errors of a function, unless its first argument is a `Job`."""

    @wraps(train)
    def call(model: Any, *arguments: Any, **named: Any) -> Any:
        try:
            return train(model, *arguments, **named)
        except (RequestError, JobFailed) as error:
            if not isinstance(model, Job):
                error.args = (in_python(str(error)),)
            raise

    return call  # type: ignore[return-value]


def _argument(found: re.Match[str]) -> str:
    key, value = found["key"], found["value"] or found["its_value"]
    name = found["name"] or _RENAMED.get(key, key.partition(".")[2])
    if value is None:
        return name
    if value[0] not in "\"'":
        value = re.sub(r"\b(true|false)\b", lambda word: word[0].capitalize(), re.sub(r"(\w+) = ", r'"\1": ', value))
    return f"{name}={value}"
