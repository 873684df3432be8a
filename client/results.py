"""Fetches the files that a script has returned, into a folder of their own.

    runs/train/
        files-3fa9c2-d1e0b7a4/  the files of one job, named after its id and the version of its project
        files                   a link to the folder that was fetched last; a failed job does not move it

The next attempt of a job begins with the files in its folder, so a log keeps its lines and the user's edits stay.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from stat import S_ISREG
from typing import NamedTuple

from paramserver.client.connection.internal import InternalClient
from paramserver.models.files.returned_files import ReturnedFiles, Summary, is_returnable, stream_files
from paramserver.system.temporary import remove_abandoned
from paramserver.wire.errors import Busy, NotSaved, ParamserverError, ProtocolError, RequestError
from paramserver.wire.job.file_names import LATEST_FILES_LINK, RETURNED_FOLDER, list_names
from paramserver.wire.progress import reading
from paramserver.wire.security.printable import printable

log = logging.getLogger(__name__)


class Fetched(NamedTuple):
    """The files that have arrived."""

    folder: Path
    #: Relative paths with slashes.
    names: list[str]

    def __str__(self) -> str:
        return f"the script's files ({printable(list_names(self.names))}) are in {self.folder}"


def _prefix_of(job_id: str) -> str:
    return f"{LATEST_FILES_LINK}-{hashlib.sha256(job_id.encode()).hexdigest()[:6]}-"


def _folder_of(run: Path, job_id: str, project: str) -> Path:
    return run / (_prefix_of(job_id) + hashlib.sha256(ascii(project).encode()).hexdigest()[:8])


def _only_folder_of(run: Path, job_id: str) -> Path | None:
    """Return the folder of an earlier job, which may have had other arguments; None unless there is exactly one."""
    folders = sorted(run.parent.glob(f"*/{_prefix_of(job_id)}*"))
    if len(folders) > 1:
        log.warning(
            "the script gets none of the files of run %s, because it has several folders: %s. To choose one, rename "
            "the others",
            job_id,
            ", ".join(map(str, folders)),
        )
    return folders[0] if len(folders) == 1 else None


def send_earlier_results(client: InternalClient, job_id: str, project: str, run: Path, continue_from: str) -> None:
    """Send the files in a job's folder to the server, so that the script finds them as it would on this machine.

    Args:
        project: the version of the project.
        continue_from: the id of a job whose files this one gets if it has none of its own; usually empty.

    Raises:
        RequestError: if they cannot be sent.
    """
    folder = _folder_of(run, job_id, project)
    if continue_from and not folder.exists():
        folder = _only_folder_of(run, continue_from) or folder
    if folder.is_symlink() or not folder.is_dir():
        return
    remove_abandoned(folder)
    try:
        paths = (Path(parent, name) for parent, _, names in os.walk(folder) for name in names)
        files = {path.relative_to(folder).as_posix(): path.lstat() for path in paths}
        sizes = {name: each.st_size for name, each in files.items() if S_ISREG(each.st_mode) and is_returnable(name)}
        log.warning("sending the job's earlier files from %s (%.1f MB)", folder, sum(sizes.values()) / 1e6)
        client.send_earlier_results(job_id, partial(stream_files, folder, sizes, project))
    except (OSError, Busy, NotSaved) as error:
        raise RequestError(
            f"the job's earlier files cannot be sent: {error}. To run the script without them, rename {folder}"
        ) from None


def unfetched_results(client: InternalClient, job_id: str) -> Summary | None:
    """Describe the files that a job has returned and its owner has not fetched; None if there are none."""
    # A malformed stream could never be fetched, and deleted files need no protection either.
    with suppress(ProtocolError, RequestError):
        summary = client.read_results(job_id, lambda files: files.summary, unless_fetched=True)
        if summary is not None and summary.files:
            return summary
    return None


def fetch_into_run(
    client: InternalClient, job_id: str, run: Path, unless_fetched: bool = False, is_done: bool = True
) -> Fetched | None:
    """Write the files of a job to its folder in a run directory; None if there are none.

    Unless the job `is_done`, a link to earlier files stays as it is.

    Raises:
        ProtocolError: if the files are damaged, or a name would leave the folder. Nothing is written then.
        RequestError: if they cannot be written, or the server has deleted them.
    """

    def make_folder(summary: Summary) -> Path:
        run.mkdir(mode=0o700, parents=True, exist_ok=True)
        return _folder_of(run, job_id, summary.project)

    try:
        fetched = _fetch(client, job_id, make_folder, unless_fetched)
    except OSError as error:
        raise RequestError(
            f"the job's files cannot be written to {run}: {error}. The server still has them: free some space or "
            "remove the obstacle, then run the same command again"
        ) from None
    if fetched is not None and (is_done or not (run / LATEST_FILES_LINK).exists()):
        _link_as_latest(fetched.folder)
    return fetched


def fetch_into_empty_folder(client: InternalClient, job_id: str, folder: Path) -> Fetched | None:
    """Write the files of a job to a new or empty folder; None if there are none. Raises as `fetch_into_run`."""

    def check_folder(_summary: Summary) -> Path:
        remove_abandoned(folder)
        if folder.exists() and (entry := next(folder.iterdir(), None)):
            raise RequestError(f"{folder} is not empty: it has {entry.name}. Choose an empty or a new folder")
        return folder

    try:
        return _fetch(client, job_id, check_folder, unless_fetched=False)
    except OSError as error:
        raise RequestError(
            f"the job's files cannot be written to {folder}: {error}. The server still has them"
        ) from None


def _fetch(
    client: InternalClient, job_id: str, folder_for: Callable[[Summary], Path], unless_fetched: bool
) -> Fetched | None:
    def write(files: ReturnedFiles) -> Fetched | None:
        if files.summary is None or not files.summary.files:
            return None
        folder = folder_for(files.summary)
        is_new = not folder.exists()
        folder.mkdir(parents=True, exist_ok=True)
        try:
            with reading(files.summary.bytes, "fetching the script's files") as report:
                return Fetched(folder, files.write(folder, report=report))
        except BaseException:
            if is_new:
                with suppress(OSError):
                    folder.rmdir()
            raise

    fetched = client.read_results(job_id, write, unless_fetched)
    # The files have arrived. Without the mark, the same command would only fetch them again.
    with suppress(ParamserverError):
        client.mark_fetched(job_id)
    return fetched


def _link_as_latest(folder: Path) -> None:
    link = folder.with_name(LATEST_FILES_LINK)
    # Do without the link where none can be created, as on Windows without the privilege, or if the name is taken.
    with suppress(OSError):
        if link.is_symlink() and RETURNED_FOLDER.fullmatch(os.fspath(link.readlink())):
            link.unlink()
        link.symlink_to(folder.name, target_is_directory=True)
