"""Loads the methods that users have written, for `paramserver.wire.methods`."""

from __future__ import annotations

import inspect
from collections.abc import Collection
from pathlib import Path
from typing import Any

from paramserver.data.user.user_code import load_object
from paramserver.wire.errors import JobError
from paramserver.wire.job import Job
from paramserver.wire.methods import METHODS, explained, make_known, own_methods
from paramserver.worker.file_versions import check_code


def load_own_methods(job: Job, base: Path | None, keys: Collection[str] = tuple(METHODS)) -> None:
    """Load the user's classes that a job names under `keys` from `base`, and register them in this process.

    Raises:
        JobError: if a file or class is missing, or lacks a method.
        ModelError: if a file is not the one that was submitted, or if a class cannot be created.
    """
    found = {}
    for key, name in own_methods(job).items():
        if key not in keys:
            continue
        check_code(job, name, base)
        found[name] = load_object(name, base, JobError)
        _check(key, name, found[name])
    make_known(found)


def _check(key: str, name: str, found: Any) -> None:
    missing = [method for method in METHODS[key] if not callable(getattr(found, method, None))]
    if missing:
        kind = "class" if inspect.isclass(found) else "object"
        raise JobError(f"{key} = {name!r}: the {kind} has no method {missing[0]}(); see docs/extending.md")
    if inspect.isclass(found):
        # Create an instance now, so that errors show up before a server accepts the job.
        with explained(f"{name}()"):
            found()
