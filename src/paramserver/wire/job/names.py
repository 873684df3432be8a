"""The names of jobs and of the users who submit them."""

from __future__ import annotations

import os
import socket
from collections.abc import Container

from paramserver.system.processes import user_name
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job

#: Maximum number of characters in the name that a user gives a job.
MAX_JOB_NAME_CHARS = 100


def check_job_name(name: str) -> None:
    """Check the name of a job; an empty one stands for the default.

    Raises:
        RequestError: if it could not be typed as an argument of a command.
    """
    if len(name) > MAX_JOB_NAME_CHARS or not name.isprintable() or name != name.strip() or name.startswith("-"):
        raise RequestError(
            f"{name[: MAX_JOB_NAME_CHARS + 1]!r} cannot be the name of a job: use up to "
            f"{MAX_JOB_NAME_CHARS} printable characters, with no '-' at the beginning and no space at either end"
        )


def default_name(job: Job) -> str:
    """Return the name of a job's model."""
    return as_job_name(job.task.use.rpartition(":")[2])


def as_job_name(text: str) -> str:
    """Return as much of a text as `check_job_name` accepts."""
    name = "".join(filter(str.isprintable, text))
    return name[:MAX_JOB_NAME_CHARS].strip(" -") or "job"


def array_task_suffix() -> str:
    """Return `-task-N` in a task of a Slurm array, so that each has its own default run directory; otherwise empty."""
    task = os.environ.get("SLURM_ARRAY_TASK_ID", "")
    return f"-task-{task}" if task.isdecimal() else ""


def unique_name(name: str, used_names: Container[str]) -> str:
    """Return `name`, or the first of `name-2`, `name-3`, … that is not taken."""
    candidate = name
    number = 1
    while candidate in used_names:
        number += 1
        candidate = f"{name}-{number}"
    return candidate


def user_and_host() -> str:
    """Return the user's name and this machine, as in "alice@laptop", so that others see whose job a server runs."""
    return f"{user_name()}@{socket.gethostname()}"


def is_same_user(one: str, other: str) -> bool:
    """Return whether two users such as "alice@laptop" have the same login name. An unknown user matches any other."""
    return not one or not other or one.rsplit("@", 1)[0] == other.rsplit("@", 1)[0]
