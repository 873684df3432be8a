"""Creates files and directories safely, also in folders where other users can write.

Otherwise another user could put a link in the place of a new file, and the data would overwrite the file that the link
points to.
"""

from __future__ import annotations

import glob
import logging
import os
import secrets
import shutil
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, cast

from paramserver.system import disk
from paramserver.system.windows import access as windows_access

log = logging.getLogger(__name__)

#: Mode of files that only their owner can read.
PRIVATE_MODE = 0o600

#: Windows lacks this flag. Only administrators and developers may create links there.
_NOFOLLOW_FLAG = getattr(os, "O_NOFOLLOW", 0)


def create(path: Path, mode: int = 0o666) -> BinaryIO:
    """Create a file and open it for writing. The umask applies to `mode`.

    Raises:
        FileExistsError: if there is a file or a link with this name.
    """

    def opener(name: str, flags: int) -> int:
        if sys.platform == "win32" and mode == PRIVATE_MODE:
            return windows_access.create_private(name)
        return os.open(name, flags | _NOFOLLOW_FLAG, mode)

    # The mode "x" stands for O_CREAT | O_EXCL.
    return cast(BinaryIO, open(path, "xb", opener=opener))


@contextmanager
def atomically(path: Path, mode: int = 0o666, replace: bool = True, sync: bool = True) -> Iterator[BinaryIO]:
    """Yield a new file to write to. It is renamed to `path` once it is safely on disk.

    Libraries that need a path can write to `file.name` once the file is closed. Without `replace`, an existing file
    stays as it is. Without `sync`, a power failure may lose the content.
    """
    # The name is random, so that other users cannot take it first.
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    file = create(temporary, mode)
    try:
        with file:
            allowed = os.fstat(file.fileno()).st_mode & 0o777
            yield file
        if sync:
            _sync_with_mode(temporary, allowed)
        if replace:
            disk.replace(temporary, path)
        else:
            # Use a hard link, which unlike a rename never overwrites a file that another process has just written.
            with suppress(FileExistsError):
                os.link(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def remove_unfinished(path: Path) -> None:
    """Remove the files that killed processes have left behind in `atomically(path)`. Errors are ignored."""
    with suppress(OSError):
        for file in path.parent.glob(f".{glob.escape(path.name)}.{'[0-9a-f]' * 16}"):
            file.unlink()


def _sync_with_mode(path: Path, mode: int) -> None:
    # Windows syncs only files that are open for writing.
    descriptor = os.open(path, (os.O_RDWR if sys.platform == "win32" else os.O_RDONLY) | _NOFOLLOW_FLAG)
    try:
        if sys.platform != "win32":
            # Restore the mode, because some libraries replace the file with one that only the owner can read.
            os.fchmod(descriptor, mode)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_text(path: Path, text: str, mode: int = 0o666) -> None:
    """Write a text file atomically."""
    with atomically(path, mode) as file:
        file.write(text.encode())


def copy_files(sources: Iterable[Path], folder: Path) -> None:
    """Copy files into a folder. No file there is replaced until all copies are on disk."""
    with ExitStack() as stack:
        for source in sources:
            remove_unfinished(folder / source.name)
            copy = stack.enter_context(atomically(folder / source.name, sync=False))
            with source.open("rb") as original:
                shutil.copyfileobj(original, copy)
            copy.flush()
            os.fsync(copy.fileno())


def make_private(path: Path) -> None:
    """Create an owner-only directory and any missing parents. If it exists, revoke other users' access."""
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    mode = path.stat().st_mode & 0o7777
    if mode & 0o077:
        try:
            path.chmod(mode & ~0o077)
        except PermissionError:
            log.warning("%s belongs to another user, so others may be able to read what is written there", path)
