"""The name and the options with which another process can create an object of the user's program."""

from __future__ import annotations

import hashlib
import inspect
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import cloudpickle

from paramserver.models.loading.import_path import is_installed


def name_in_project(factory: Any, project: Path) -> str:
    """Return `file.py:Name` for a class or a function; empty unless it is at the top level of a file in the project."""
    name = getattr(factory, "__qualname__", "")
    try:
        file = Path(inspect.getfile(factory)).resolve()
    except (TypeError, OSError):
        return ""
    is_found = getattr(sys.modules.get(factory.__module__), name, None) is factory
    if not is_found or not file.is_file() or not file.is_relative_to(project) or is_installed(file):
        return ""
    return f"{file.relative_to(project).as_posix()}:{name}"


def options_that_create(instance: Any, given: Mapping[str, Any] | None = None) -> dict[str, Any] | None:
    """Return options with which the class creates an equal object: the `given` ones, or its attributes; else None."""
    kind = type(instance)
    # The user's constructor can raise anything.
    with suppress(Exception):
        state = vars(instance)
        attributes = {name: state[name] for name in inspect.signature(kind).parameters if name in state}
        options = dict(given or attributes)
        if cloudpickle.dumps(vars(kind(**options))) == cloudpickle.dumps(state):
            return options
    return None


def global_digests(kind: type) -> dict[str, str]:
    """Return digests of the plain variables that the functions in a class's module read.

    A script often sets these from its command line, and they then differ in a program that only imports it.
    """
    namespace = getattr(sys.modules.get(kind.__module__), "__dict__", {})
    members = [each for owner in (namespace, *map(vars, kind.__mro__)) for each in owner.values()]
    functions = [each for each in members if inspect.isfunction(each) and each.__globals__ is namespace]
    names = sorted({name for function in functions for name in function.__code__.co_names} & namespace.keys())
    plain = [name for name in names if _is_setting(namespace[name])]
    return {name: hashlib.sha256(ascii(namespace[name]).encode()).hexdigest()[:12] for name in plain}


def _is_setting(value: object) -> bool:
    """Return whether a value is a number, a text, or the result of `parse_args`."""
    kind = type(value)
    return isinstance(value, int | float | str) or (kind.__module__, kind.__name__) == ("argparse", "Namespace")
