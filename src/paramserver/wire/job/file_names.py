"""How a job names files: with `/`, whichever system has written the job and whichever reads it."""

from __future__ import annotations

import re
from collections.abc import Sequence

#: Limits on the project files uploaded with a job.
MAX_PROJECT_BYTES = 10**8
MAX_PROJECT_FILES = 10_000

#: The start of an absolute path on Windows. `m:Net` is a class in the module `m`.
_DRIVE = re.compile(r"[A-Za-z]:[/\\]")


def without_drive(name: str) -> str:
    r"""Return a name without a leading `C:\` or `C:/`, whose colon has nothing to do with `file.py:Name` or a URL."""
    return name[3:] if _DRIVE.match(name) else name


def is_url(name: str) -> bool:
    """Return whether a name is a URL."""
    return "://" in without_drive(name)


def path_in_url(url: str) -> str:
    """Return the path of a `file://` URL. Windows writes `C:/data.csv` as `file:///C:/data.csv`."""
    path = url.removeprefix("file://")
    return path[1:] if path.startswith("/") and _DRIVE.match(path, 1) else path


def with_slashes(name: str) -> str:
    """Return the name of a file with `/` instead of backslashes.

    URLs stay as they are. So do paths that start with `/`, because on Linux a backslash can be part of a name.
    """
    return name if name.startswith("/") or is_url(name) else name.replace("\\", "/")


def list_names(names: Sequence[str], limit: int = 3) -> str:
    """Return the first names for a message, as in "a, b, c and 2 more"."""
    more = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more
