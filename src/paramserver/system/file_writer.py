"""Writes a file piece by piece, so that its content never has to fit in memory."""

from __future__ import annotations

import io
import os
import tempfile
from abc import abstractmethod
from contextlib import AbstractContextManager, ExitStack, suppress
from pathlib import Path
from typing import BinaryIO, Self

from paramserver.system.mapped_files import Content, content_of, is_large, map_file
from paramserver.system.new_files import atomically


def cache_folder() -> Path:
    """Return the folder for this user's large temporary files. It may not exist yet."""
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Path(home) / "paramserver"


class FileWriter(AbstractContextManager["FileWriter"]):
    """A file that is being written. It is discarded if it is closed before `finish`. Methods raise `OSError`."""

    def __init__(self, file: BinaryIO, location: Path) -> None:
        self._file = file
        #: The file or its folder, for error messages.
        self.location = location

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def write(self, data: bytes | memoryview, offset: int | None = None) -> None:
        """Write bytes at an offset, by default after the last ones."""
        if offset is not None:
            self._file.seek(offset)
        self._file.write(data)

    @abstractmethod
    def finish(self) -> None:
        """Declare the file complete."""

    @abstractmethod
    def content(self) -> Content:
        """Return the bytes of the finished file. A large file is mapped."""

    @abstractmethod
    def close(self) -> None:
        """Release the file. Its `content` stays valid."""


class NamedFile(FileWriter):
    """A file that replaces `path` once it is complete and on disk. Until then, an earlier file stays as it is."""

    def __init__(self, path: Path, mode: int = 0o666) -> None:
        self._pending = ExitStack()
        super().__init__(self._pending.enter_context(atomically(path, mode)), path)

    def finish(self) -> None:
        """Sync the file, and give it its name."""
        self._pending.close()

    def content(self) -> Content:
        """Return the bytes of the finished file."""
        return content_of(self.location)

    def close(self) -> None:
        """Delete the file unless it is finished."""
        with suppress(OSError):
            self._pending.__exit__(OSError, OSError("the file is incomplete"), None)


class ScratchFile(FileWriter):
    """A file without a name. It disappears with the last view of its content, even if the process is killed.

    It stays in memory while it is small. A large one is in `folder`, by default the `cache_folder`. The system's
    temporary folder is only the last resort, because it is often held in memory.

    If the file is one of several, `total_bytes` is the size of all, since many small files would also fill the memory.
    """

    def __init__(self, folder: Path | None = None, total_bytes: int = 0) -> None:
        super().__init__(io.BytesIO(), folder or cache_folder())
        self._is_default = folder is None
        self._total_bytes = total_bytes
        self._content: Content = b""

    def write(self, data: bytes | memoryview, offset: int | None = None) -> None:
        """Write bytes at an offset, by default after the last ones."""
        offset = self._file.tell() if offset is None else offset
        if isinstance(self._file, io.BytesIO) and is_large(max(self._total_bytes, offset + len(data))):
            written = self._file.getvalue()
            self._file = self._create()
            self._file.write(written)
        super().write(data, offset)

    def _create(self) -> BinaryIO:
        try:
            self.location.mkdir(mode=0o700, parents=True, exist_ok=True)
            return tempfile.TemporaryFile(dir=self.location)
        except OSError:
            if not self._is_default:
                raise
        self.location = Path(tempfile.gettempdir())
        return tempfile.TemporaryFile()

    def finish(self) -> None:
        """Make the content available."""
        self._content = self.content_so_far()
        self.close()

    def content_so_far(self) -> Content:
        """Return the bytes that were written until now. More may be appended."""
        self._file.flush()
        return self._file.getvalue() if isinstance(self._file, io.BytesIO) else map_file(self._file)

    def content(self) -> Content:
        """Return the bytes of the finished file."""
        return self._content

    def close(self) -> None:
        """Release the file."""
        # On a full disk, closing fails too, because it tries to write the buffer.
        with suppress(OSError):
            self._file.close()
