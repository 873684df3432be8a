"""The names of run directories and of their files, and the small operations on them."""

from __future__ import annotations

import hashlib
import json
import logging
import re
import shutil
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, count
from pathlib import Path
from typing import Any

from paramserver.system.owners import is_own_folder
from paramserver.wire.errors import RequestError, StateError
from paramserver.wire.job.names import array_task_suffix
from paramserver.wire.job.schema import Job
from paramserver.wire.logs import warn_once
from paramserver.wire.versions import check_folder

log = logging.getLogger(__name__)

#: The summary of the run, written when an attempt ends.
RESULT_FILE = "result.json"

#: θ without its embedding tables, for `np.load`.
DENSE_THETA_FILE = "theta.npz"

#: Folder for data of the user's program.
DATA_FOLDER = "data"

#: The state directory of the run's own server, or the copy of a running server's snapshot.
STATE_FOLDER = "state"

#: Has the versions of a launched program; see `program_versions`.
PROGRAMS_FOLDER = "programs"

HISTORY_FILE = "history.jsonl"

#: Which worker computed which step, for trace viewers.
TRACE_FILE = "trace.json"

LOGS_FOLDER = "logs"

#: Locked by the process that trains the run. NFS locks files, but not directories.
LOCK_FILE = "lock"

#: With less free space than this, a disk counts as full: a process may not even start.
_MIN_FREE_BYTES = 1 << 16

#: Where the command line puts runs that are not given a directory.
RUNS_FOLDER = Path("runs")


def job_text(job: Job) -> str:
    """Return the content of `job.json`."""
    return json.dumps(json.loads(job.to_json()), indent=2) + "\n"


def is_full(folder: Path) -> bool:
    """Return whether the disk of a directory is full."""
    try:
        return shutil.disk_usage(folder).free < _MIN_FREE_BYTES
    except OSError:
        return False


@contextmanager
def wrap_disk_errors(run: Path) -> Iterator[None]:
    """Turn a disk error into one that names the directory."""
    try:
        yield
    except OSError as error:
        raise RequestError(f"run directory {run}: {error.strerror}") from None


def missing_folders(folder: Path) -> list[Path]:
    """Return the directory and each of its parents, leaving out those that exist."""
    return [each for each in (folder, *folder.parents) if not each.exists()]


def remove_empty(folders: Sequence[Path]) -> None:
    """Remove directories in order, children before parents, and stop at the first that is not empty."""
    with suppress(OSError):
        for folder in folders:
            folder.rmdir()


def default_run(file: str, arguments: Sequence[str], name: str = "") -> Path:
    """Return `runs/NAME` for a file or a module, with suffixes for any arguments, name and array task."""
    suffix = f"-{hashlib.sha256(repr([[*arguments], name]).encode()).hexdigest()[:8]}" if arguments or name else ""
    return RUNS_FOLDER / (Path(file).name.removesuffix(".py").removesuffix(".toml") + suffix + array_task_suffix())


def numbered_folders(first: Path) -> Iterator[Path]:
    """Yield `first`, `first-2`, … without end, except for directories of another format."""
    return in_this_format(chain([first], (first.with_name(f"{first.name}-{number}") for number in count(2))))


def in_this_format(paths: Iterable[Path]) -> Iterator[Path]:
    """Leave out the directories of another format. The user has not named them, so they must not prevent training."""
    for path in paths:
        try:
            check_folder(path)
        except StateError:
            warn_once(log, f"{path} is not continued, because another version of paramserver wrote it")
        else:
            yield path


def runs_of(job: Job) -> list[Path]:
    """Return this user's directories that `new_run` created for the job's model, newest first."""
    name = re.compile(rf"\d{{8}}-\d{{6}}-{re.escape(_run_name(job))}(-\d+)?")
    with suppress(OSError):
        runs = [path for path in RUNS_FOLDER.iterdir() if name.fullmatch(path.name) and is_own_folder(path.lstat())]
        return sorted(runs, reverse=True)
    return []


def _run_name(job: Job) -> str:
    return re.sub(r"[^A-Za-z0-9_.-]+", "-", job.task.name) + array_task_suffix()


@contextmanager
def new_run(job: Job) -> Iterator[Path]:
    """Create a directory `runs/<timestamp>-<model>` that no other run uses. At the end, remove it if it is empty."""
    name = f"{time.strftime('%Y%m%d-%H%M%S')}-{_run_name(job)}"
    for suffix in ("", *(f"-{n}" for n in range(2, 1000))):
        path = RUNS_FOLDER / f"{name}{suffix}"
        created_folders = missing_folders(path)
        # If the name is taken, try the next suffix: another process may have started in the same second.
        with wrap_disk_errors(path), suppress(FileExistsError):
            path.mkdir(mode=0o700, parents=True)
            break
    else:
        raise RequestError(f"{RUNS_FOLDER / name} and 998 similar directories exist; choose another one")
    try:
        yield path
    finally:
        remove_empty(created_folders)


def read_text(file: Path) -> str:
    """Return the content of a file; empty if it cannot be read."""
    with suppress(OSError, ValueError):
        return file.read_text(encoding="utf-8")
    return ""


def result_entry(run: Path, key: str) -> Any:
    """Return an entry of `result.json`, such as `status`; None if the last attempt of the run has not ended."""
    with suppress(OSError, ValueError, KeyError, TypeError, RecursionError):
        return json.loads((run / RESULT_FILE).read_text(encoding="utf-8"))[key]
    return None
