"""A file of data, on a disk or in an object store."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import pyarrow as pa
from pyarrow import fs

from paramserver.wire.errors import DataError

#: Data whose files have at least this size in all is large: it is cached, and dealt out to the shards in pieces.
LARGE_BYTES = 1 << 24


@dataclass(frozen=True, slots=True)
class DataFile:
    """A file as it was when it was listed. `str` gives its path or URL."""

    location: str
    #: The path below the folder that the user has named, or from the first wildcard on.
    parts: tuple[str, ...]
    size: int
    mtime_ns: int
    #: The absolute path on this machine, or the path in `system`.
    path: str
    #: The pyarrow file system; None for a file on a disk.
    system: Any = field(default=None, compare=False, repr=False)
    #: Unlike `mtime_ns`, this changes even if a copy preserves times. 0 in an object store.
    ctime_ns: int = field(default=0, compare=False)

    @classmethod
    def local(cls, path: Path, parts: tuple[str, ...]) -> Self:
        """Describe a file on a disk."""
        state = path.stat()
        return cls(str(path), parts, state.st_size, state.st_mtime_ns, str(path.absolute()), ctime_ns=state.st_ctime_ns)

    @classmethod
    def remote(cls, system: Any, scheme: str, info: Any, parts: tuple[str, ...]) -> Self:
        """Describe a file of a pyarrow file system, given its `FileInfo`."""
        return cls(f"{scheme}://{info.path}", parts, info.size, info.mtime_ns or 0, info.path, system)

    def __str__(self) -> str:
        return self.location

    @property
    def name(self) -> str:
        """The name without folders."""
        return self.parts[-1]

    @property
    def relative_path(self) -> str:
        """The `parts` as text, which is the same on every machine."""
        return "/".join(self.parts)

    def open_binary(self) -> Any:
        """Open the file for pyarrow, without a buffer: in an object store, every read is a request.

        Raises:
            DataError: if it cannot be opened, or has changed since it was listed.
        """
        try:
            self._check_unchanged()
            return pa.OSFile(self.path) if self.system is None else self.system.open_input_file(self.path)
        except PermissionError:
            raise DataError(f"{self}: cannot be read: Permission denied") from None
        except OSError as error:
            raise DataError(f"{self}: cannot be read: {error.strerror or error}") from None

    def _check_unchanged(self) -> None:
        # A worker may open a file hours after it has compared the version of the data with the job's.
        if self.system is None:
            state = Path(self.path).stat()
            is_same = (state.st_size, state.st_mtime_ns) == (self.size, self.mtime_ns)
        else:
            info = self.system.get_file_info(self.path)
            # S3 gives times in milliseconds in a listing, but in seconds for a single file.
            is_same = info.size == self.size and abs((info.mtime_ns or 0) - self.mtime_ns) < 10**9
        if not is_same:
            raise DataError(
                f"{self} was changed or removed after the job had begun: restore it and start this worker again, or "
                "train again with the new data"
            )

    def copy_to(self, folder: Path) -> None:
        """Download the file into a folder."""
        if Path(self.name).name != self.name:
            # Refuse names that contain a path separator: on Windows, `..\x` would be copied outside the folder.
            raise DataError(f"{self}: {self.name!r} cannot be the name of a file on this system: rename it")
        fs.copy_files(self.path, str(folder / self.name), source_filesystem=self.system)


def are_large(files: Iterable[DataFile]) -> bool:
    """Return whether files have at least `LARGE_BYTES` in all."""
    return sum(file.size for file in files) >= LARGE_BYTES


def spread(files: list[DataFile], count: int) -> list[DataFile]:
    """Return up to `count` evenly spaced files, including the first and the last."""
    if len(files) <= count:
        return files
    return [files[number * (len(files) - 1) // (count - 1)] for number in range(count)]
