"""Who owns a file, and whether other users can get at it: by its mode, or on Windows by its access list."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from paramserver.system.windows import access as windows_access


def is_own_file(path: Path) -> bool:
    """Return whether this user owns a file.

    Raises:
        OSError: if there is no such file.
    """
    if sys.platform == "win32":
        with path.open("rb") as file:
            return windows_access.permissions_of(file.fileno()).belongs_to(windows_access.current_user())
    return path.stat().st_uid == os.geteuid()


def is_own_folder(status: os.stat_result) -> bool:
    """Return whether this user owns a folder. On Windows the status names no owner, so every folder counts."""
    if sys.platform == "win32":
        return True
    return status.st_uid == os.geteuid()


def key_exposure(path: Path, descriptor: int) -> str:
    """Return what other users can do with an open key file, and how to prevent it; empty if the file is safe."""
    if sys.platform == "win32":
        return acl_exposure(path, windows_access.permissions_of(descriptor), windows_access.current_user())
    status = os.fstat(descriptor)
    # The same rule as in ssh, except for root: secrets in containers belong to root, often with mode 644.
    is_own = status.st_uid == os.geteuid() != 0
    if not status.st_mode & (0o066 if is_own else 0o022):
        return ""
    return (
        f"other users can {'change' if status.st_mode & 0o022 else 'read'} the key {path}, which has mode "
        f"{status.st_mode & 0o777:o}. To prevent this, run `chmod {'600' if is_own else 'go-w'} {path}`"
    )


def acl_exposure(path: Path, permissions: windows_access.Permissions, user: str) -> str:
    """Return `key_exposure` for a file with an access list."""
    writers = permissions.other_writers(user)
    if not (others := sorted({*writers, *permissions.other_readers(user)})):
        return ""
    steps = [f"/inheritance:r /grant:r *{user}:F /remove:g {' '.join(f'*{account}' for account in others)}"]
    if not permissions.belongs_to(user):
        steps.append(f"/setowner *{user}")
    commands = " and ".join(f'`icacls "{path}" {step}`' for step in steps)
    return (
        f"other users can {'change' if writers else 'read'} the key {path}, which is open to {', '.join(others)}. To "
        f"prevent this, keep it on an NTFS drive and run {commands}"
    )
