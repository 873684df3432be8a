"""Lists the files that another process has open, on Linux."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path


def open_files(pid: int) -> set[str]:
    """Return what the descriptors of a process refer to, as `/proc` names it."""
    found = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        # The process may have closed it since the listing.
        with contextlib.suppress(FileNotFoundError):
            found.add(os.readlink(descriptor))
    return found


def has_unnamed_file(pid: int, folder: Path) -> bool:
    """Return whether a process holds a file in `folder` that has been unlinked."""
    return any(file.startswith(str(folder)) and file.endswith("(deleted)") for file in open_files(pid))
