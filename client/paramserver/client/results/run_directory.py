"""The directory of a run: job, history, parameters, plots, logs and result."""

from __future__ import annotations

import json
import logging
import math
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, Self

from numpy.typing import NDArray

from paramserver.client.connection.client import Point, Validation, new_job_id
from paramserver.client.pictures.loss_curve import loss_curve
from paramserver.client.pictures.trace import chrome_trace
from paramserver.client.results.files import write_theta
from paramserver.client.results.training_data import TrainingData, write_scaling
from paramserver.data.user.session_objects import SUFFIX
from paramserver.server.job.timeline import Span
from paramserver.wire.errors import JobError, RequestError
from paramserver.wire.job import Job
from paramserver.wire.new_files import make_private, write_text
from paramserver.wire.security import KEY_VARIABLE, ensure_key, is_signed, sign
from paramserver.worker.file_versions import changed
from paramserver.worker.models.saved_model import DATA, JOB, SCALING, THETA

log = logging.getLogger(__name__)

#: The summary of the run, written at its end.
RESULT = "result.json"

#: Folder for data of the user's program.
DATA_FOLDER = "data"

#: How a run was started, signed.
ORIGIN = "origin.json"

HISTORY = "history.jsonl"

#: Which worker computed which step, for trace viewers.
TRACE = "trace.json"

LOGS = "logs"

#: Files of `paramserver run`: the lock that rank 0 holds, the key for the other ranks, and rank 0's error if it failed.
LOCK = "lock"
KEY = "key"
FAILURE = f"{LOGS}/failure.txt"

#: What a run writes. Everything else in its directory belongs to the user.
_FILES = frozenset((JOB, ORIGIN, DATA, SCALING, THETA, "theta.npz", HISTORY, "loss.svg", TRACE, RESULT))
_MODEL_FILES = re.compile(rf"model-[0-9a-f]+{re.escape(SUFFIX)}")
_FOLDERS = frozenset((DATA_FOLDER, "state"))
_LOG_FILES = re.compile(r"(server|worker|supervisor)(-\d+)?\.(log|address)|failure\.txt")


class RunOrigin(NamedTuple):
    """How a run was started. A resumed run uses the same settings."""

    job_id: str
    #: Directory that relative paths in the job start from.
    base: str
    #: Number of workers on this machine; 0 if the job trains on a running server or without worker processes.
    workers: int
    #: Made with the key of the user who started the run. Another user's job could run any code.
    signature: str = ""


class Record(NamedTuple):
    """The job of a run and how it was started. Each file is read only once, because others may be able to change it."""

    job: Job
    origin: RunOrigin


class RunDirectory:
    """A directory with one run.

    It contains `job.json`, `data.json` (columns and classes), `history.jsonl` (a point or a validation per line),
    `theta.npz`, `theta.safetensors`, `loss.svg`, `result.json` and `logs/`. Runs with worker processes add
    `trace.json`, and jobs with `data.standardize` add `scaling.safetensors`. `origin.json` says how the run was
    started. Runs on this machine add the server's `state/`, unless `server.durability` is none.

    Args:
        path: an empty directory, or one that does not exist.
        earlier: the origin of the run that `path` already contains, to continue that run instead.

    Raises:
        RequestError: if the directory is not empty or cannot be created.
    """

    def __init__(self, job: Job, path: str | Path, earlier: RunOrigin | None = None) -> None:
        self.path = Path(path)
        self.logs = self.path / LOGS
        #: State directory of the server.
        self.state = self.path / "state"
        #: Directory for the model and the data of the user's program.
        self.files = self.path
        self.is_new = earlier is None
        self.job_id = new_job_id() if earlier is None else earlier.job_id
        #: Lines of the history that could not be written yet.
        self._unwritten = ""
        self._unwritten_data: TrainingData | None = None
        if not self.is_new:
            self._make_private()
            return
        with _writing(self.path):
            self._made = _missing(self.logs)
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            # An attempt that was killed right after it started leaves only the job file.
            found = _names(self.path)
            if found and not (found == {JOB} and (self.path / JOB).read_text(encoding="utf-8") == job_text(job)):
                raise RequestError(f"run directory {self.path} is not empty; choose an empty or a new one")
            self._others = frozenset(self.logs.iterdir()) if self.logs.exists() else frozenset()
        try:
            with _writing(self.path):
                self._make_private()
            self.write_job(job)
        except RequestError:
            self.discard()
            raise

    @classmethod
    def reopen(cls, path: str | Path) -> tuple[Self, Job, RunOrigin]:
        """Return the directory of an earlier run on this machine, its job, and how it was started.

        Raises:
            RequestError: if the directory does not contain a run that can be resumed.
        """
        try:
            if record := _read_record(Path(path)):
                return cls(record.job, path, record.origin), record.job, record.origin
        except OSError as error:
            raise RequestError(
                f"{path} does not contain a run that was started on this machine: {error.filename}: {error.strerror}"
            ) from None
        except (JobError, ValueError, TypeError) as error:
            raise RequestError(f"{path} does not contain a run that can be resumed: {error}") from None
        raise RequestError(
            f"the run in {path} is not signed with your key. It is not resumed, because its job could run any "
            f"code. If you trust it, set {KEY_VARIABLE} to the key that it was started with, or start it again "
            "with `paramserver train`"
        )

    @classmethod
    def earlier(cls, path: str | Path, job: Job, is_local: bool) -> tuple[Self, Job] | None:
        """Return the directory and its job if a run of the same job was started there before, and None if not.

        `is_local` is true if this machine trains the job, and false if a running server does.

        Raises:
            RequestError: if the directory has another run, or if the job's files have changed since.
        """
        path = Path(path)
        # Another process may be creating the run at this moment. It writes the job first.
        found = _names(path)
        if found and JOB not in found:
            raise RequestError(f"run directory {path} is not empty; choose an empty or a new one")
        try:
            origin = RunOrigin(**json.loads((path / ORIGIN).read_text(encoding="utf-8")))
            before = Job.from_json((path / JOB).read_text(encoding="utf-8"))
            directory = cls(before, path, origin)
        except (OSError, JobError, ValueError, TypeError):
            return None
        is_same = before.model_copy(update={"versions": job.versions}) == job
        if bool(origin.workers) != is_local or not origin.job_id or not is_same:
            raise RequestError(f"run directory {path} has another run; choose an empty or a new one")
        if files := changed(before, job):
            raise RequestError(
                f"{', '.join(files)} changed since the run in {path} was started: restore the old version to continue "
                "this run, or choose a new directory to train with the new version"
            )
        return directory, before

    def _make_private(self) -> None:
        """Remove the access of other users, and create the folder for logs. Check the directory before this call."""
        make_private(self.path)
        self.logs.mkdir(mode=0o700, exist_ok=True)

    @staticmethod
    def has_ended(path: str | Path) -> bool:
        """Return whether the run in a directory has ended, so that another start would not change the result."""
        try:
            return json.loads((Path(path) / RESULT).read_text(encoding="utf-8"))["status"] in ("done", "stopped")
        except (OSError, ValueError, KeyError, TypeError):
            return False

    @property
    def was_submitted(self) -> bool:
        """Whether a server has accepted the job of this run."""
        return (self.path / HISTORY).exists() or self.has_ended(self.path)

    def write_job(self, job: Job) -> None:
        """Write the job."""
        with _writing(self.path):
            write_text(self.path / JOB, job_text(job))

    def write_origin(self, origin: RunOrigin) -> None:
        """Write what `resume` needs."""
        with _writing(self.path):
            write_signed(self.path, origin)

    def write_data(self, data: TrainingData) -> None:
        """Write the description of the data, and the scaling of the features. If that fails, `finish` tries again."""
        self._unwritten_data = data
        try:
            self._write_data()
        except RequestError as error:
            log.warning("%s; training continues, and the description of the data will be written later", error)

    def _write_data(self) -> None:
        if (data := self._unwritten_data) is not None:
            with _writing(self.path):
                write_text(self.path / DATA, json.dumps(data.summary(), indent=2) + "\n")
                write_scaling(self.path / SCALING, data)
            self._unwritten_data = None

    def clear_history(self) -> None:
        """Start the history again. The server resends the part of the earlier history that is still valid."""
        with suppress(OSError):
            (self.path / HISTORY).unlink(missing_ok=True)
            # An empty file says that the server has the job, see `was_submitted`.
            (self.path / HISTORY).touch()
        self._unwritten = ""

    def append(self, points: Iterable[Point], validations: Iterable[Validation] = ()) -> None:
        """Append points and validations to the history file. If the disk is full, the next call tries again."""
        entries: list[Point | Validation] = [*points, *validations]
        entries.sort(key=lambda entry: entry.step)
        lines = self._unwritten + "".join(json.dumps(_record(entry)) + "\n" for entry in entries)
        if not lines:
            return
        file = self.path / HISTORY
        size = file.stat().st_size if file.exists() else 0
        try:
            with file.open("a", encoding="utf-8") as opened:
                opened.write(lines)
        except OSError as error:
            # Remove a partial line.
            with suppress(OSError):
                os.truncate(file, size)
            if not self._unwritten:
                log.warning("%s: %s; training continues, and the history will be written later", file, error.strerror)
            self._unwritten = lines
        else:
            self._unwritten = ""

    def finish(
        self,
        job: Job,
        history: Sequence[Point],
        theta: Mapping[str, NDArray[Any]],
        result: Mapping[str, Any],
        validations: Sequence[Validation] = (),
        modes: Mapping[int, str] | None = None,
        timeline: Sequence[Span] = (),
    ) -> None:
        """Write the parameters, if there are any, the pictures and, last, the result.

        Raises:
            RequestError: if the disk is full.
        """
        with _writing(self.path):
            self._write_data()
            if theta:
                write_theta(self.path / "theta.npz", theta)
                write_theta(self.path / THETA, theta)
            self.append([])
            if self._unwritten:
                raise RequestError(f"{self.path / HISTORY}: the last part of the history could not be written")
            if history:
                write_text(self.path / "loss.svg", loss_curve(job, history, validations, modes))
            if timeline:
                write_text(self.path / TRACE, chrome_trace(timeline))
            write_text(self.path / RESULT, json.dumps(result, indent=2) + "\n")

    def delete_data(self) -> None:
        """Delete the copy of the training data that was in memory. Only an unfinished run still needs it."""
        shutil.rmtree(self.path / DATA_FOLDER / "source", ignore_errors=True)

    def discard(self) -> None:
        """Delete the files of a new run, then the directories that were created for it, if they are empty."""
        for name in _FOLDERS:
            shutil.rmtree(self.path / name, ignore_errors=True)
        logs = self.logs.iterdir() if self.logs.exists() else ()
        own = [file for file in logs if file not in self._others and _LOG_FILES.fullmatch(file.name)]
        own += [file for file in self.path.iterdir() if file.name in _FILES or _MODEL_FILES.fullmatch(file.name)]
        for file in own:
            # A network disk may refuse to delete a log that another process is still writing.
            with suppress(OSError):
                file.unlink(missing_ok=True)
        _remove_empty(self._made)


@contextmanager
def new_run(job: Job) -> Iterator[Path]:
    """Create a directory `runs/<timestamp>-<model>` that no other run uses. At the end, remove it if it is empty."""
    model = re.sub(r"[^A-Za-z0-9_.-]+", "-", job.task.name)
    name = f"{time.strftime('%Y%m%d-%H%M%S')}-{model}"
    for suffix in ("", *(f"-{n}" for n in range(2, 1000))):
        path = Path("runs") / f"{name}{suffix}"
        made = _missing(path)
        # Another process may have started in the same second.
        with _writing(path), suppress(FileExistsError):
            path.mkdir(mode=0o700, parents=True)
            break
    else:
        raise RequestError(f"{Path('runs') / name} and 998 similar directories exist; choose another one")
    try:
        yield path
    finally:
        _remove_empty(made)


@contextmanager
def _writing(run: Path) -> Iterator[None]:
    """Turn a disk error into one that names the directory."""
    try:
        yield
    except OSError as error:
        raise RequestError(f"run directory {run}: {error.strerror}") from None


def _missing(folder: Path) -> list[Path]:
    """Return the directory and each of its parents, leaving out those that exist."""
    return [each for each in (folder, *folder.parents) if not each.exists()]


def _remove_empty(folders: Sequence[Path]) -> None:
    """Remove directories in order, children before parents, and stop at the first that is not empty."""
    with suppress(OSError):
        for folder in folders:
            folder.rmdir()


def job_text(job: Job) -> str:
    """Return the content of `job.json`."""
    return json.dumps(json.loads(job.to_json()), indent=2) + "\n"


def _names(folder: Path) -> set[str]:
    """Return the names in a directory that say whether it has a run; empty if it does not exist."""
    # Unfinished files are called .job.json.PID.
    unfinished = (f".{JOB}.", f".{ORIGIN}.")
    names = {entry.name for entry in folder.iterdir()} if folder.exists() else set()
    return {name for name in names - {LOGS, LOCK} if not name.startswith(unfinished)}


def _record(entry: Point | Validation) -> dict[str, Any]:
    if isinstance(entry, Validation):
        return entry.record()
    return entry._asdict() | {"loss": None if math.isnan(entry.loss) else entry.loss}


class Unrecorded:
    """Takes the place of a `RunDirectory` if a run leaves no files. Processes get a temporary directory."""

    path = None
    logs = None
    is_new = True
    was_submitted = False

    def __init__(self) -> None:
        self.job_id = new_job_id()
        self._temporary: tempfile.TemporaryDirectory[str] | None = None

    @property
    def files(self) -> Path:
        """Directory for the model and the data of the user's program."""
        if self._temporary is None:
            self._temporary = tempfile.TemporaryDirectory(prefix="paramserver-")
        return Path(self._temporary.name)

    @property
    def state(self) -> Path:
        """State directory of the server, with which it continues after a crash."""
        return self.files / "state"

    def write_job(self, job: Job) -> None: ...

    def write_origin(self, origin: RunOrigin) -> None: ...

    def write_data(self, data: TrainingData) -> None: ...

    def clear_history(self) -> None: ...

    def append(self, points: Iterable[Point], validations: Iterable[Validation] = ()) -> None: ...

    def delete_data(self) -> None: ...

    def finish(self, *_: object) -> None:
        """Remove the temporary directory."""
        self.discard()

    def discard(self) -> None:
        """Remove the temporary directory."""
        if self._temporary is not None:
            self._temporary.cleanup()


def write_signed(run: Path, origin: RunOrigin) -> None:
    """Write how a run was started, signed with this user's key."""
    # Training in this process needs no key, so there may be none yet.
    ensure_key()
    signed = origin._replace(signature=sign(_signed_text((run / JOB).read_text(encoding="utf-8"), origin)))
    write_text(run / ORIGIN, json.dumps(signed._asdict(), indent=2) + "\n")


def own_record(run: Path) -> Record | None:
    """Return the job of a run and how it was started; None unless both were signed with this user's key."""
    try:
        return _read_record(run)
    except (OSError, ValueError, TypeError, RecursionError, RequestError):
        return None


def _read_record(run: Path) -> Record | None:
    job = (run / JOB).read_text(encoding="utf-8")
    origin = RunOrigin(**json.loads((run / ORIGIN).read_text(encoding="utf-8")))
    record = Record(Job.from_json(job), origin)
    # Without a key, nothing is trusted.
    with suppress(RequestError):
        if is_signed(_signed_text(job, origin), origin.signature):
            return record
    return None


def _signed_text(job: str, origin: RunOrigin) -> str:
    # JSON keeps the fields apart. The job refers to files of user code by the hash of their content.
    return json.dumps([job, *origin._replace(signature="")])
