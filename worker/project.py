"""Manages the working folder of a job that was submitted with files, and uploads the files that the job writes.

CACHE/paramserver/projects/<hash of the job id>-<number>/
    lock        held while a worker uses the folder; a second worker on this machine takes the next number
    given.json  the size and time of each file that the job did not write or that it got back from the server, the
                missing files, and the project's version
    main.json   exists if the job's last main process ran here, and its files have not been returned; see `MainRecord`
    files/      the project, links to what only the worker's base has, and what the job writes
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import socket
import tempfile
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from importlib.machinery import all_suffixes
from itertools import accumulate, count, islice
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, TypeVar

import grpc

from paramserver.models.files.archive import Archive, is_sendable_path, join_archive_chunks, unpack
from paramserver.models.files.returned_files import FileChanged, ReturnedFiles, is_returnable, send_stream, stream_files
from paramserver.system import disk
from paramserver.system.new_files import atomically, write_text
from paramserver.system.owners import is_own_folder
from paramserver.system.processes import user_name
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import FileServiceStub
from paramserver.wire.errors import ParamserverError, ProtocolError, RequestError, Unreachable, from_rpc_error
from paramserver.wire.job.file_names import MAX_PROJECT_BYTES, MAX_PROJECT_FILES, list_names
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.address import Server, addresses_of
from paramserver.wire.transport.grpc_channels import KEEPALIVE_OPTIONS, open_channel

T = TypeVar("T")

#: Number of earlier jobs whose written files stay on this machine.
KEPT_FOLDERS = 20

#: A folder of the base with more entries is linked as a whole. A smaller one is linked file by file, so that the
#: files that a job adds do not end up in the base.
_LINK_WHOLE_FOLDER_ENTRIES = 200

#: How often an upload begins if files change meanwhile.
_UPLOAD_ATTEMPTS = 3

#: The locks of the folders that this process has opened.
_locks: dict[Path, BinaryIO] = {}


class MainRecord(NamedTuple):
    """The main process whose files are in a folder."""

    process: str
    #: Whether it has ended with status 0, so that only the upload is missing.
    is_finished: bool = False


def open_project(server: Server, job_id: str, job: Job, base: Path) -> Path:
    """Fetch the files of the running job, and return their folder. Files that this job has written earlier are kept.

    The folder has links into `base`, so the `Access` of a job file needs `base` among its `folders`.

    Raises:
        Unreachable: if the server does not answer. The call can be repeated.
        ParamserverError: if the server lacks the files, or they cannot be written.
    """
    request = pb.ReadFilesRequest(job_id=job_id)
    if not (data := _call(server, lambda service: join_archive_chunks(service.ReadFiles(request)))):
        raise RequestError(f"the server does not have the files of job {job_id}: submit the job again")
    folder = install_project(job_id, unpack(data), base, server if job.is_script else None)
    if isinstance(job.task.start, str):
        _link_start(job.task.start, base.resolve(), folder)
    return folder


def install_project(job_id: str, project: Archive, base: Path, returns_to: Server | None = None) -> Path:
    """Write a project to the folder of a job, and return that; see `open_project`.

    `returns_to` is the server of a script, which has the files that the script has returned before.
    """
    try:
        folder = _claim_folder(job_id)
        kept = {name for name in _written_files(folder) if (folder / name).resolve().is_relative_to(folder)}
        if _read_manifest(folder).get("project") != project.version:
            # The user may have edited a file that the job has changed too.
            kept -= project.files.keys()
            if (main := read_main(folder)) is not None:
                record_main(folder, main._replace(is_finished=False))
        # Record the results first, so that if this process is killed, its successor can tell them from project files.
        write_text(folder.with_name("given.json"), json.dumps({"kept": [*kept], "project": project.version}))
        for name in _stat_files(folder).keys() - kept:
            (folder / name).unlink()
        restored = _restore_returned(returns_to, job_id, folder, project.version) if returns_to else []
        written = _stat_files(folder)
        _write_missing(project, folder)
        _link(base.resolve(), folder)
        if returns_to:
            _copy_small_files(folder)
        input_files = {name: version for name, version in _stat_files(folder).items() if name not in written}
        missing = {name: why for name, why in project.stayed.items() if not os.path.exists(folder / name)}
        manifest: dict[str, Any] = {"files": input_files, "missing": missing, "project": project.version}
        manifest["restored"] = {name: written[name] for name in restored if name in written}
        write_text(folder.with_name("given.json"), json.dumps(manifest))
    except OSError as error:
        raise RequestError(f"this worker cannot write the job's files: {error}. Set XDG_CACHE_HOME") from None
    return folder


def _restore_returned(server: Server, job_id: str, folder: Path, project: str) -> list[str]:
    """Fetch what the job has returned before, and return the names. A finished script may read these files again."""
    has_newer_files = read_main(folder) is not None

    def is_wanted(name: str) -> bool:
        # Any worker's key may have sent these files, so leave out what Python would import or find as a package.
        lower = name.casefold()
        is_code = lower.endswith(tuple(all_suffixes())) or "-info/" in lower
        return not is_code and not (has_newer_files and (folder / name).exists())

    def restore(service: Any) -> list[str]:
        replies = service.ReadFiles(pb.ReadFilesRequest(job_id=job_id, returned=True))
        files = ReturnedFiles(reply.payload for reply in replies)
        # With another project, the files would be those of another experiment.
        is_same_project = files.summary is not None and files.summary.project == project
        return files.write(folder, is_wanted) if is_same_project else []

    try:
        return _call(server, restore)
    except ProtocolError:
        return []
    except Unreachable:
        # The next call must get the same folder, which has the files that were kept.
        _locks.pop(folder).close()
        raise


def missing_file_hint(folder: Path, error: str) -> str:
    """Return a line to append to an error that mentions a file that was not sent; otherwise an empty string."""
    last = error.strip().rpartition("\n")[2]
    for name, why in _read_manifest(folder).get("missing", {}).items():
        if name in last:
            return (
                f"\n{name} was not sent with the job, because {why}. Copy it to the same place below the --base of the "
                f"worker on {socket.gethostname()}"
            )
    return ""


def read_main(folder: Path) -> MainRecord | None:
    """Return the main process whose files wait in this folder; None if there is none."""
    with suppress(OSError, ValueError, TypeError):
        return MainRecord(*json.loads(folder.with_name("main.json").read_bytes()))
    return None


def record_main(folder: Path, main: MainRecord | None) -> None:
    """Record the main process for later attempts, or that there is none here. Errors are ignored."""
    with suppress(OSError):
        if main is None:
            folder.with_name("main.json").unlink()
        else:
            write_text(folder.with_name("main.json"), json.dumps(main))


def written_files_text(folder: Path) -> str:
    """Return the files that the job has written and their place, for a message; empty if there are none."""
    names = sorted(_written_files(folder))
    return f"{list_names(names)} on {socket.gethostname()} in {folder}" if names else ""


def return_files(server: Server, job_id: str, folder: Path) -> str:
    """Send the files that the running job has written to the server, and delete them here.

    Returns:
        Why they could not be sent; usually empty. They then stay in the folder.

    Raises:
        Unreachable: if the server does not answer. The call can be repeated.
    """
    try:
        for _ in range(_UPLOAD_ATTEMPTS - 1):
            with suppress(FileChanged, FileNotFoundError):
                sent = _upload(server, job_id, folder)
                break
        else:
            sent = _upload(server, job_id, folder)
    except Unreachable:
        raise
    except (ParamserverError, OSError) as error:
        return (
            f"the script's files have not come back: {error}. Once that is fixed, run the same command again. "
            f"The files are kept: {written_files_text(folder)}"
        )
    record_main(folder, None)
    for name in sent:
        (folder / name).unlink(missing_ok=True)
    return ""


def _upload(server: Server, job_id: str, folder: Path) -> Collection[str]:
    """Send the written files, and return their names. Even no files replace those of an earlier attempt."""
    files = _files_to_return(folder)
    sizes = {name: files[name][0] for name in sorted(files)}

    def chunks() -> Iterator[bytes]:
        yield from stream_files(folder, sizes, _read_manifest(folder)["project"])
        now = _stat_files(folder)
        if changed := [name for name, version in files.items() if now.get(name) != version]:
            raise FileChanged(f"{changed[0]} is still being written")

    _call(server, lambda service: send_stream(service.WriteResults, pb.WriteResultsRequest(job_id=job_id), chunks()))
    return sizes


def _files_to_return(folder: Path) -> dict[str, list[int]]:
    """Return the written files, except links that the job has made to files elsewhere."""
    inputs = _read_manifest(folder).get("files", {})
    return {
        name: version
        for name, version in _written_files(folder).items()
        if is_returnable(name) and (name in inputs or (folder / name).resolve().is_relative_to(folder))
    }


def close_project(folder: Path) -> str:
    """Release the folder of `open_project`. It is deleted, unless files that the job has written stay in it.

    Returns:
        A notice for the job's owner that says which files stay; empty if none do.
    """
    restored = _read_manifest(folder).get("restored", {})
    for name, version in _stat_files(folder).items():
        # The server still has these files.
        if restored.get(name) == version:
            (folder / name).unlink(missing_ok=True)
    if not (left := written_files_text(folder)):
        shutil.rmtree(folder, ignore_errors=True)
    if (lock := _locks.pop(folder, None)) is not None:
        lock.close()
    return f"the job has left {left}" if left else ""


def _call(server: Server, method: Callable[[Any], T]) -> T:
    address = addresses_of(server)[0]
    try:
        with open_channel(address, KEEPALIVE_OPTIONS) as channel:
            return method(FileServiceStub(channel))  # type: ignore[no-untyped-call]
    except grpc.RpcError as error:
        raise from_rpc_error(error, address) from None


def _root() -> Path:
    """Return this user's folder of projects: in the cache, or among the temporary files if that cannot be written."""
    root = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "paramserver", "projects")
    with suppress(OSError):
        root.mkdir(parents=True, exist_ok=True)
        root.chmod(0o700)
        return root.resolve()
    root = Path(tempfile.gettempdir()).resolve() / f"projects-of-paramserver-{user_name()}"
    root.mkdir(mode=0o700, exist_ok=True)
    if root.is_symlink() or not is_own_folder(root.lstat()):
        raise PermissionError(f"{root} belongs to another user")
    return root


def _claim_folder(job_id: str) -> Path:
    """Lock the first free folder of a job, and delete the oldest ones of other jobs."""
    root = _root()
    prefix = hashlib.sha256(job_id.encode()).hexdigest()[:12]
    with (root / ".lock").open("ab") as root_lock:
        disk.lock(root_lock.fileno(), wait=True)
        for number in count():
            folder = root / f"{prefix}-{number}" / "files"
            folder.parent.mkdir(exist_ok=True)
            if (held := _try_lock(folder.parent)) is not None:
                _locks[folder] = held
                break
        folder.mkdir(exist_ok=True)
        os.utime(folder.parent)
        job_folders = sorted(root.glob("*-*"), key=os.path.getmtime)
        used = [job_folder for job_folder in job_folders if (job_folder / "files").exists()]
        for job_folder in {*job_folders} - {*used[-KEPT_FOLDERS - 1 :]}:
            if (unused := _try_lock(job_folder)) is not None:
                unused.close()
                shutil.rmtree(job_folder, ignore_errors=True)
    return folder


def _try_lock(job_folder: Path) -> BinaryIO | None:
    file = (job_folder / "lock").open("ab")
    with suppress(BlockingIOError):
        disk.lock(file.fileno())
        return file
    file.close()
    return None


def _write_missing(archive: Archive, folder: Path) -> None:
    missing = {name: content for name, content in archive.files.items() if not (folder / name).exists()}
    archive._replace(files=missing).write(folder)


def _link(source: Path, folder: Path) -> None:
    """Make the data in a folder of the base appear in the project, unless the project has files of these names."""
    for path in source.glob("[!.]*"):
        # Skip links that cannot be created, as on Windows without the privilege. The job then sees only sent files.
        with suppress(OSError):
            target = folder / path.name
            is_code = path.suffix == ".py" or (not target.exists() and (path / "__init__.py").exists())
            if is_code or path.name in ("runs", "__pycache__") or folder.is_relative_to(path.resolve()):
                continue
            is_folder = path.is_dir() and not path.is_symlink()
            if target.is_dir() or (
                is_folder and len([*islice(path.rglob("*"), _LINK_WHOLE_FOLDER_ENTRIES)]) < _LINK_WHOLE_FOLDER_ENTRIES
            ):
                target.mkdir(exist_ok=True)
                _link(path, target)
            else:
                target.symlink_to(path, path.is_dir())


def _link_start(name: str, base: Path, folder: Path) -> None:
    """Make the run in `task.start` appear in the project. It is never sent, and `_link` leaves out `runs`."""
    target = folder / name
    with suppress(OSError):
        if is_sendable_path(name) and (base / name).exists() and not target.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            target.symlink_to(base / name, (base / name).is_dir())


def _copy_small_files(folder: Path) -> None:
    """Replace links with copies, so that a script does not change the originals, nor return what others write there."""
    files = _stat_files(folder)
    links = {name: files[name] for name in files if (folder / name).is_symlink() and files[name][1]}
    for name in _smallest_within_limits(links):
        with suppress(OSError), (folder / name).open("rb") as source:
            mode = os.fstat(source.fileno()).st_mode & 0o777 | 0o600
            with atomically(folder / name, mode, sync=False) as copy:
                shutil.copyfileobj(source, copy)


def _smallest_within_limits(files: dict[str, list[int]]) -> list[str]:
    """Return as many file names as fit within the count and size limits, smallest file first."""
    names = sorted(files, key=files.__getitem__)[:MAX_PROJECT_FILES]
    totals = accumulate(files[name][0] for name in names)
    return [name for name, total in zip(names, totals, strict=True) if total <= MAX_PROJECT_BYTES]


def _stat_files(folder: Path) -> dict[str, list[int]]:
    """Return each file's size and modification time; zeros for a link to a folder or a dangling link."""
    versions = {}
    for parent, folders, files in os.walk(folder):
        for path in (Path(parent, name) for name in (*folders, *files)):
            with suppress(OSError):
                if path.is_file() or path.is_symlink():
                    version = [path.stat().st_size, path.stat().st_mtime_ns] if path.is_file() else [0, 0]
                    versions[path.relative_to(folder).as_posix()] = version
    return versions


def _read_manifest(folder: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError):
        return dict(json.loads(folder.with_name("given.json").read_bytes()))
    return {}


def _written_files(folder: Path) -> dict[str, list[int]]:
    """Return the files that the job has made or changed."""
    manifest = _read_manifest(folder)
    files = _stat_files(folder).items()
    if (input_files := manifest.get("files")) is None:
        return {name: version for name, version in files if name in manifest.get("kept", ())}
    return {
        name: version
        for name, version in files
        if any(version) and version != input_files.get(name) and "__pycache__/" not in name
    }
