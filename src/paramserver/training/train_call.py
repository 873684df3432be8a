"""Runs a call of `train` in this process, in local worker processes, or on a running server."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any

from paramserver.client.connection.status import Status
from paramserver.client.progress.advice import idle_advice
from paramserver.client.progress.terminal import Progress
from paramserver.client.project import with_project
from paramserver.dashboard.process import run_dashboard
from paramserver.launch.local.cluster import LocalCluster, check_counts
from paramserver.launch.ray_cluster import RayCluster
from paramserver.models.embeddings import declared_tables
from paramserver.models.files.locations import list_data
from paramserver.models.loading.access import Access
from paramserver.models.loading.file_versions import with_versions
from paramserver.models.loading.missing_files import needed_by_client
from paramserver.models.loading.model_names import load_model, method_loader
from paramserver.snapshots.repartition import check_partitionable
from paramserver.system.cores import usable_cores
from paramserver.system.temporary import TemporaryFolder
from paramserver.tabular.readers.data_profile import visible_files
from paramserver.training.client import RunClient
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.training.results.result import Result
from paramserver.training.runs.attempt import TrainingAttempt
from paramserver.training.runs.same_job import finished_result, open_run
from paramserver.training.runs.server_attempt import ServerAttempt
from paramserver.training.settings.arguments import Arguments
from paramserver.training.settings.defaults import log_method
from paramserver.wire.errors import DataError, RequestError
from paramserver.wire.job.methods import resolve
from paramserver.wire.job.names import check_job_name
from paramserver.wire.job.schema import Job
from paramserver.wire.job.section import is_custom
from paramserver.wire.tensors.embeddings import check_job
from paramserver.wire.transport.address import Server

log = logging.getLogger(__name__)

#: Data larger than this is trained in worker processes by default, not in the calling process.
MAX_IN_PROCESS_DATA_BYTES = 100_000_000


def train_on_server(
    arguments: Arguments,
    directory: RunDirectory | None,
    server: Server,
    job_name: str,
    progress: Progress | None,
    dashboard: bool,
) -> Result:
    """Train with the workers of a running server."""
    with (
        _new_server_attempt(arguments, directory, server, job_name) as attempt,
        RunClient(server) as client,
        run_dashboard(server) if dashboard else nullcontext(),
    ):
        return attempt.train(client, progress)


def train_locally(
    arguments: Arguments,
    directory: RunDirectory | None,
    workers: int | None,
    progress: Progress | None,
    restarts: int,
    transport: str,
    on_start: Callable[[LocalCluster], object] | None,
    dashboard: bool,
) -> Result:
    """Train on this machine, in this process or in worker processes. If `workers` is None, choose the faster way."""
    access = arguments.access
    job = arguments.in_this_process()
    job.check_without_sites("a run on this machine")
    check_model(job, access)
    if workers is None and (dashboard or needs_workers(job, access)):
        workers = default_workers(job)
    if not workers:
        if (result := _train_in_process(arguments, job, directory, progress, workers is None)) is not None:
            return result
        # The trial showed that worker processes are faster, so switch to them. The result is the same.
        workers = default_workers(job)
    warn_of_idle_workers(job, workers)
    with _write_job_objects(arguments, directory, workers) as job, TrainingAttempt(job, directory, access) as training:
        return training.run_locally(workers, progress, restarts, transport, on_start, dashboard)


def _train_in_process(
    arguments: Arguments, job: Job, directory: RunDirectory | None, progress: Progress | None, may_hand_over: bool
) -> Result | None:
    """Train in this process. With `may_hand_over`, return None as soon as worker processes turn out to be faster."""
    job = with_versions(job, arguments.access)
    with (
        # Write the model to the run directory if possible, so that `load` can read it later.
        _write_job_objects(arguments, directory, 0)
        if directory and arguments.can_be_sent
        else nullcontext(job) as stored,
        TrainingAttempt(job, directory, arguments.access) as training,
        training.in_this_process(stored) as client,
    ):
        workers = default_workers(job)
        if not (may_hand_over and workers > 1 and client.forecast(workers) > 0 and arguments.can_be_sent):
            return training.run(client, progress)
    if directory and directory.is_new:
        # Discard the trial's snapshots, so that the workers start at step 0 and the timeline covers the whole run.
        shutil.rmtree(directory.state, ignore_errors=True)
    return None


@contextmanager
def _write_job_objects(arguments: Arguments, directory: RunDirectory | None, workers: int) -> Iterator[Job]:
    """Write the objects of this program to the directory or a temporary one. Yield the job that names the files.

    Without worker processes, only the model is written.
    """
    if directory:
        directory.claim(arguments.base, workers)
    with ExitStack() as stack:
        try:
            folder = directory.path if directory else stack.enter_context(TemporaryFolder())
            job = arguments.in_files(folder) if workers else arguments.with_model_in_file(folder)
            job = with_versions(job, arguments.access)
        except BaseException as error:
            if directory and directory.is_new:
                directory.discard()
            if isinstance(error, OSError):
                raise RequestError(f"the model and the data cannot be written: {error.strerror or error}") from None
            raise
        if directory:
            stack.callback(directory.delete_data)
        yield job


def submit(
    job: Job, server: Server, run: Path, job_name: str = "", servers: int | None = None, **settings: Any
) -> Status | Result:
    """Submit a job as `train` does, and return its status at once; the result if the run is finished already."""
    if servers is not None:
        check_counts(1, servers)
        settings["servers"] = servers
    arguments = Arguments.of_job(job, **settings)
    with open_run(run, arguments, job_name) as directory:
        if (result := finished_result(directory, arguments)) is not None:
            return result
        log_method(arguments.method_note)
        with _new_server_attempt(arguments, directory, server, job_name) as attempt, RunClient(server) as client:
            return attempt.detach(client)


def _new_server_attempt(
    arguments: Arguments, directory: RunDirectory | None, server: Server, name: str
) -> ServerAttempt:
    check_job_name(name)
    job = arguments.for_remote_workers()
    if isinstance(server, RayCluster) and server.servers > 1:
        check_partitionable(job, "server_per_machine")
    if job.data.test:
        with needed_by_client():
            check_model(job, arguments.access)
    return ServerAttempt(with_project(job.in_folder(arguments.base)), directory, arguments.access, name)


def warn_of_idle_workers(job: Job, workers: int) -> None:
    """Log a warning if the data has fewer shards than there are workers."""
    if advice := idle_advice(workers, job.data.shards):
        log.warning("%s", advice)


def check_model(job: Job, access: Access) -> None:
    """Load the model and the methods, and look for the test data, to find errors before anything starts."""
    resolve(job, method_loader(access))
    test = "" if job.data.sites else job.data.file_of("test")
    if test and not is_custom(test) and not list_data(test, access):
        raise DataError(f"{access.data_path(test)}: no such data file")
    if tables := declared_tables(load_model(job.task.use, job.task.options, access)):
        check_job(job, tables)


def default_workers(job: Job) -> int:
    """Return the number of workers that can compute at the same time."""
    return min(usable_cores(), job.data.shards)


def needs_workers(job: Job, access: Access) -> bool:
    """Return whether a job needs worker processes from the start, because of several servers or large data."""
    return job.server.servers > 1 or has_large_data(job, access)


def has_large_data(job: Job, access: Access) -> bool:
    """Return whether the training data is too large to be read in the calling process by default."""
    files = visible_files(job.data.source, access)
    return files is not None and files.nbytes > MAX_IN_PROCESS_DATA_BYTES
