"""`paramserver run`: trains one job with the processes (ranks) that a launcher such as `srun` has started.

Rank 0 runs the server, the client and a worker. Every other rank runs a worker. Rank 0 writes the server's address, a
key and finally the result to the run directory, where the other ranks find them.
"""

from __future__ import annotations

import fcntl
import os
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, TextIO

from paramserver.client.local.cluster import Others
from paramserver.client.local.process import LocalProcess
from paramserver.client.local.supervisor import Supervisor
from paramserver.client.progress.callbacks import Progress
from paramserver.client.results.result import Result
from paramserver.client.results.run_directory import FAILURE, KEY, LOCK, LOGS, RunDirectory, RunOrigin
from paramserver.client.settings.defaults import complete
from paramserver.client.training.train_call import check_model, warn_of_idle_workers
from paramserver.client.training.training_run import TrainingRun
from paramserver.wire.errors import JobFailed, RequestError
from paramserver.wire.job import Job
from paramserver.wire.new_files import make_private, write_text
from paramserver.wire.security import FILE_VARIABLE, KEY_VARIABLE, run_key, write_key
from paramserver.wire.transport.address import DEFAULT_PORT
from paramserver.worker.file_versions import with_versions

#: How long a worker waits for a server that has not started or does not answer. Launchers may start rank 0 last.
PATIENCE_S = 300

#: Rank 0 deletes the error of an earlier attempt when it starts. An error that is still there after this time is new.
OLD_FAILURE_S = 20.0

#: Pause between two checks of the run directory. Hundreds of ranks may check it on the same disk.
_LOOK_S = 1.0

#: Each launcher's environment variables for the rank and the world size; "" if it has none. The first match wins: if a
#: Slurm batch script calls `mpirun`, both set their variables, but it is `mpirun` that starts the ranks.
_LAUNCHERS = (
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("PMI_RANK", "PMI_SIZE"),
    # torchrun and the Kubeflow operators.
    ("RANK", "WORLD_SIZE"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
    # Kubernetes indexed jobs.
    ("JOB_COMPLETION_INDEX", ""),
)


class Launch(NamedTuple):
    """What the launcher tells a process."""

    #: Counted from 0. Rank 0 runs the server.
    rank: int
    #: Number of ranks; 0 if it is unknown.
    world_size: int
    #: Address of the server if the launcher has chosen it; empty if the ranks find it through a shared directory.
    server: str


def find_launch(environment: Mapping[str, str]) -> Launch:
    """Return the rank of this process and the world size.

    Raises:
        RequestError: if no launcher has started this process, or a variable is not a number.
    """
    for rank, world_size in _LAUNCHERS:
        if rank in environment:
            if rank == "SLURM_PROCID" and world_size not in environment and environment.get("SLURM_NTASKS", "1") != "1":
                raise RequestError(
                    f"this is the batch script, and not one of its {environment['SLURM_NTASKS']} tasks: start the "
                    "command with srun, as in `srun paramserver run JOB.toml DIR`"
                )
            return Launch(_number(environment, rank), _number(environment, world_size), _server(environment))
    raise RequestError(
        "no launcher has started this command: use srun, mpirun or torchrun, or set RANK to 0, 1, … and WORLD_SIZE to "
        "the number of processes. To train on this machine alone, use `paramserver train`"
    )


def _number(environment: Mapping[str, str], name: str) -> int:
    text = environment.get(name, "0")
    if not (text.isascii() and text.isdecimal()):
        raise RequestError(f"the variable {name} is {text!r}; a number from 0 is expected")
    return int(text)


def _server(environment: Mapping[str, str]) -> str:
    """Return the address at which all ranks expect the server; empty if they need a shared directory.

    Without a shared directory, all ranks need the key in their environment.
    """
    host = environment.get("MASTER_ADDR")
    if not host or not (environment.get(KEY_VARIABLE) or environment.get(FILE_VARIABLE)):
        return ""
    # torchrun uses MASTER_PORT itself.
    is_taken = environment.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    return f"{host}:{(_number(environment, 'MASTER_PORT') or DEFAULT_PORT) + is_taken}"


def lead(job: Job, base: Path, path: Path, launch: Launch, progress: Progress | None) -> Result:
    """Run rank 0: train with the workers of the other ranks. If `path` already holds this run, continue it.

    Raises:
        RequestError: if the job or the directory cannot be used.
        JobFailed: if training failed.
    """
    job = complete(job, base)
    _check(job, path)
    with _lock(path):
        (path / FAILURE).unlink(missing_ok=True)
        try:
            check_model(job, base)
            result = _train(job, base, path, launch, progress)
        except Exception as error:
            # Tell the other ranks, even if the disk is full.
            with suppress(OSError):
                (path / LOGS).mkdir(mode=0o700, exist_ok=True)
                write_text(path / FAILURE, str(error))
            (path / KEY).unlink(missing_ok=True)
            raise
        # After an interruption, the key stays: the other ranks wait until rank 0 starts again.
        (path / KEY).unlink(missing_ok=True)
        return result


def _train(job: Job, base: Path, path: Path, launch: Launch, progress: Progress | None) -> Result:
    job = with_versions(job, base)
    directory, job = RunDirectory.earlier(path, job, is_local=True) or (RunDirectory(job, path), job)
    warn_of_idle_workers(job, launch.world_size)
    # If the run has ended, the other ranks exit at once.
    expected = 0 if directory.has_ended(path) else max(launch.world_size - 1, 0)
    others = Others(f"0.0.0.0:{launch.server.rpartition(':')[2] or 0}", expected)
    with TrainingRun(job, directory, base) as training:
        directory.write_origin(RunOrigin(directory.job_id, str(base), 1))
        # Administrators and others may read the shared disk, so the user's own key must not be there.
        with run_key(f"run {directory.job_id}") as key:
            write_key(path / KEY, key, replace=True)
            return training.here(1, progress, others=others)


def assist(job: Job, base: Path, path: Path, launch: Launch) -> None:
    """Run any other rank: keep a worker running until the job has ended, and restart it if it is killed.

    Raises:
        RequestError: if the job or the directory cannot be used.
        JobFailed: if rank 0 or the worker has failed.
    """
    job = complete(job, base)
    _check(job, path)
    check_model(job, base)
    logs, name = path / LOGS, f"worker-{launch.rank}"
    make_private(path)
    logs.mkdir(mode=0o700, exist_ok=True)
    _use_key_in(path)
    old_failure, started = _read(path / FAILURE), time.monotonic()
    server = launch.server or f"@{logs}/server.address"
    options = ("--server", server, "--name", name, "--base", str(base), "--connect-timeout", str(PATIENCE_S))
    worker = LocalProcess(name, logs, "paramserver.worker", "--unrestricted", "--once", *options)
    supervisor = Supervisor(logs / f"supervisor-{launch.rank}.log")
    try:
        while not RunDirectory.has_ended(path):
            with suppress(subprocess.TimeoutExpired):
                if worker.process.wait(_LOOK_S) == 0:
                    return
            failure = _read(path / FAILURE)
            if failure and (failure != old_failure or time.monotonic() > started + OLD_FAILURE_S):
                raise JobFailed(f"rank 0 has failed: {failure}")
            # A positive status means that the worker has given up. The last line of its log says why.
            if (worker.process.returncode or 0) > 0 or not supervisor.keep_running(worker):
                *_, reason = ["", *_read(logs / f"{name}.log").splitlines()]
                raise JobFailed(f"{worker.exit_reason()}: {reason.removeprefix('error: ')}")
    finally:
        worker.process.kill()
        worker.process.wait()


def _check(job: Job, path: Path) -> None:
    """Refuse a job that rank 0 cannot train. Every rank checks this, so that none waits for a server in vain."""
    if job.server.partitions > 1:
        raise RequestError(
            f"server.partitions is {job.server.partitions}, but `paramserver run` starts one server; to start several, "
            "see docs/several-servers.md"
        )
    RunDirectory.earlier(path, job, is_local=True)


def _lock(path: Path) -> TextIO:
    """Create the run directory if necessary, and lock it until the returned file is closed.

    The lock of the state directory has no effect on other machines, because NFS locks files but not directories.
    """
    try:
        make_private(path)
        file = (path / LOCK).open("a")
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise RequestError(f"another `paramserver run` uses {path}; choose a new directory") from None
    except OSError as error:
        raise RequestError(f"run directory {path} cannot be locked: {error.strerror}") from None
    return file


def _use_key_in(path: Path) -> None:
    """Use the key that rank 0 writes to the run directory, unless the environment has one."""
    if os.environ.get(KEY_VARIABLE) or os.environ.get(FILE_VARIABLE):
        return
    # The owner of the directory chooses the key and the server, and could run any code here.
    if path.stat().st_uid != os.geteuid():
        raise RequestError(
            f"run directory {path} belongs to another user; choose a new one, or set {KEY_VARIABLE} for all ranks"
        )
    os.environ[FILE_VARIABLE] = str(path / KEY)


def _read(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8")
    except OSError:
        return ""
