"""The projects that travel with jobs, and the files that come back. The server never unpacks them.

    files/<hash of the owner's key>-<hash of the job id>.project
    files/<the same>.returned
    files/<the same>.fetched    empty; the owner has fetched the returned files

A client sends its files before it submits the job. Because the name includes the key, nobody can plant files for a job
that somebody else is about to submit. Without a state directory, the files are in a temporary folder.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterable
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from paramserver.server.storage.job_records import JobRecord
from paramserver.server.storage.state_directory import remove_durably
from paramserver.system import disk
from paramserver.system.new_files import PRIVATE_MODE, atomically, create, remove_unfinished, temporary_name
from paramserver.system.temporary import TemporaryFolder

#: Files that belong to no job are kept this long, because their job may be about to be submitted.
UNCLAIMED_FILE_TTL_S = 600.0


class JobFiles:
    """Names and removes the files. `state` is the state directory, if the server has one."""

    def __init__(self, state_path: Path | None) -> None:
        self._folder = None if state_path is None else state_path / "files"
        self._temporary: TemporaryFolder | None = None

    def path(self, key: str, job_id: str, kind: str) -> Path:
        """Return a file of a job that belongs to the key with this name."""
        if self._folder is None:
            self._temporary = TemporaryFolder()
            self._folder = self._temporary.path
        return self._folder / f"{_hash(key)}-{_hash(job_id)}.{kind}"

    def unclaimed(self, records: Iterable[JobRecord], key: str = "") -> list[Path]:
        """Return the files that belong to none of these jobs. With `key`, return only that key's files."""
        stems = {f"{_hash(each.key)}-{_hash(each.job_id)}" for each in records}
        if self._folder is None:
            return []
        files = self._folder.glob(f"{_hash(key)}*" if key else "*")
        return [file for file in files if file.stem not in stems]

    def remove(self, key: str, job_id: str) -> None:
        """Remove all files of a job durably, including unfinished ones; raise `StateError` if that fails."""
        if self._folder is not None:
            remove_durably([*self._folder.glob(f"*{_hash(key)}-{_hash(job_id)}*")])

    def keep_only(self, records: Iterable[JobRecord], removed: Iterable[JobRecord]) -> None:
        """Remove the files of all other jobs, unless their project is recent: such a job may still be submitted.

        What the `removed` jobs have returned goes at once.
        """
        removed_stems = {f"{_hash(each.key)}-{_hash(each.job_id)}" for each in removed}
        for file in self.unclaimed(records):
            project = file.with_suffix(".project")
            with suppress(OSError):
                age_s = time.time() - (project if project.exists() else file).stat().st_mtime
                if age_s > UNCLAIMED_FILE_TTL_S or (file != project and file.stem in removed_stems):
                    file.unlink()


class Upload(AbstractContextManager["Upload"]):
    """A file that arrives in pieces, and replaces the one at `path` with `commit`. Every step may raise `OSError`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.nbytes = 0
        path.parent.mkdir(mode=0o700, exist_ok=True)
        # A server that was killed during an upload has left a part, which may be what fills the disk.
        remove_unfinished(path)
        self._temporary = temporary_name(path)
        self._file = create(self._temporary, PRIVATE_MODE)

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):
            self._file.close()
        self._temporary.unlink(missing_ok=True)

    def write(self, piece: bytes) -> None:
        """Append a piece."""
        self._file.write(piece)
        self.nbytes += len(piece)

    def sync(self) -> None:
        """Make the content durable, which may take long."""
        self._file.flush()
        disk.sync_data(self._file.fileno())

    def commit(self) -> None:
        """Give the file its name. Call `sync` first."""
        self._file.close()
        disk.replace(self._temporary, self._path)
        disk.sync_folder(self._path.parent)


def write_archive(file: Path, data: bytearray, replace: bool) -> None:
    """Write an archive durably. Keep an existing one, unless `replace`.

    Raises:
        OSError: if it cannot be written.
    """
    if file.exists() and (not replace or file.read_bytes() == data):
        file.touch()
        return
    file.parent.mkdir(mode=0o700, exist_ok=True)
    with atomically(file, PRIVATE_MODE) as new:
        new.write(data)
    disk.sync_folder(file.parent)


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:24]
