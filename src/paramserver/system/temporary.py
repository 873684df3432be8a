"""Temporary folders that the next run deletes if their process was killed.

    paramserver-XXXXXXXX/
        owner        locked while the folder is in use; names the machine
        files/       what the caller writes

The kernel releases the lock when the process dies, so no process id is needed, and containers make no difference. Some
network file systems do not share locks between machines, so each machine deletes only its own folders.
"""

from __future__ import annotations

import os
import shutil
import socket
import sys
import tempfile
import weakref
from contextlib import ExitStack, suppress
from pathlib import Path

from paramserver.system import disk
from paramserver.system.linux.namespaces import boot_id

_PREFIX = "paramserver-"
_OWNER_FILE = "owner"
_CONTENT_FOLDER = "files"


class TemporaryFolder:
    """An empty folder that only this user can read. As a context manager, it yields its path.

    The folder is deleted by `remove`, at the end of the `with` block, by garbage collection, or when Python exits. A
    forked child never deletes it. If the process is killed, the next `TemporaryFolder` in the same place deletes it.

    Args:
        parent: where to create it; by default the system's temporary directory.

    Raises:
        OSError: if it cannot be created.
    """

    def __init__(self, parent: Path | None = None) -> None:
        remove_abandoned(parent)
        folder = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent)).absolute()
        owner = os.open(folder / _OWNER_FILE, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        self._finalizer = weakref.finalize(self, _remove_own, folder, owner, os.getpid())
        # Write the machine's name only under the lock, so that nobody deletes a folder that is new or cannot be locked.
        with suppress(OSError):
            disk.lock(owner, wait=True)
            os.write(owner, b"\n".join(_machine_ids()))
            os.fsync(owner)
        self.path = folder / _CONTENT_FOLDER
        self.path.mkdir(mode=0o700)

    def __enter__(self) -> Path:
        return self.path

    def __exit__(self, *_: object) -> None:
        self.remove()

    def remove(self) -> None:
        """Delete the folder with its content. Further calls do nothing."""
        self._finalizer()


def remove_abandoned(parent: Path | None = None) -> None:
    """Delete this user's temporary folders whose process has died on this machine. Errors are ignored.

    Args:
        parent: where to look; by default the system's temporary directory.
    """
    with suppress(OSError):
        for folder in Path(parent or tempfile.gettempdir()).glob(f"{_PREFIX}*"):
            with suppress(OSError):
                _remove_if_abandoned(folder)


def _remove_if_abandoned(folder: Path) -> None:
    if sys.platform == "win32":
        # No symlink protection is needed here, because each Windows user has a private temporary directory.
        with (folder / _OWNER_FILE).open("rb") as file:
            disk.lock(file.fileno())
            is_from_here = not set(_machine_ids()).isdisjoint(file.read(1024).splitlines())
        if is_from_here:
            with suppress(FileNotFoundError):
                shutil.rmtree(folder / _CONTENT_FOLDER)
            shutil.rmtree(folder)
        return
    with ExitStack() as opened:
        # Everything is reached through this descriptor, so that nobody can swap the folder for a link.
        directory = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        opened.callback(os.close, directory)
        if os.fstat(directory).st_uid != os.geteuid():
            return
        owner = os.open(_OWNER_FILE, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory)
        opened.callback(os.close, owner)
        if set(_machine_ids()).isdisjoint(os.read(owner, 1024).splitlines()):
            return
        disk.lock(owner)
        # Delete `owner` last, so that an interrupted removal is retried.
        with suppress(FileNotFoundError):
            shutil.rmtree(_CONTENT_FOLDER, dir_fd=directory)
        os.unlink(_OWNER_FILE, dir_fd=directory)
    folder.rmdir()


def _remove_own(folder: Path, owner: int, pid: int) -> None:
    is_creator = os.getpid() == pid
    if is_creator:
        shutil.rmtree(folder / _CONTENT_FOLDER, ignore_errors=True)
    # Close the file first, because NFS cannot delete a folder that contains an open file.
    os.close(owner)
    # Windows cannot delete files that are still open or mapped. Then `owner` stays, and a later run tries again.
    if is_creator and not os.path.exists(folder / _CONTENT_FOLDER):
        shutil.rmtree(folder, ignore_errors=True)


def _machine_ids() -> list[bytes]:
    """Return the names of this machine: the host name outlasts a reboot, and all its containers share the boot id."""
    names = [b"host " + os.fsencode(socket.gethostname())]
    if boot := boot_id():
        names.append(f"boot {boot}".encode())
    return names
