"""The function `train`, which trains a model on data in one call."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal, Unpack

from paramserver.client.connection.client import Client
from paramserver.client.local.cluster import LocalCluster, check_counts, check_transport
from paramserver.client.local.in_process import InProcessClient
from paramserver.client.local.supervisor import MAX_RESTARTS
from paramserver.client.progress.callbacks import Progress, ProgressArgument, progress_function
from paramserver.client.results.result import Result
from paramserver.client.results.run_directory import RunDirectory, RunOrigin, Unrecorded
from paramserver.client.settings import own_script
from paramserver.client.settings.arguments import Arguments
from paramserver.client.settings.keywords import Settings
from paramserver.client.settings.python_words import speaks_python
from paramserver.client.training.ctrl_c import exit_on_sigterm
from paramserver.client.training.training_run import TrainingRun
from paramserver.client.training.worker_count import default_workers, needs_workers, workers_pay_off
from paramserver.data.user import script
from paramserver.data.user.access import data_path
from paramserver.data.user.user_code import check_may_start
from paramserver.wire.embeddings import check_job
from paramserver.wire.errors import DataError, JobFailed, RequestError
from paramserver.wire.job import Job
from paramserver.wire.transport.address import Server
from paramserver.worker.file_versions import with_versions
from paramserver.worker.methods import load_own_methods
from paramserver.worker.models import declared_tables, load_model

log = logging.getLogger(__name__)


@speaks_python
def train(
    model: Any,
    data: Any = None,
    labels: Any = None,
    *,
    validation: Any = None,
    test: Any = None,
    options: Mapping[str, Any] | None = None,
    workers: int | None = None,
    servers: int | None = None,
    server: Server | None = None,
    run: str | Path | Literal[False] | None = None,
    base: str | Path | None = None,
    progress: ProgressArgument = None,
    restarts: int = MAX_RESTARTS,
    transport: str = "auto",
    wait: bool = False,
    on_start: Callable[[LocalCluster], object] | None = None,
    **settings: Unpack[Settings],
) -> Result:
    """Train a model on data and return the result.

        train(Huber(), (X, y), workers=4, epochs=20)

    In mode `sync`, the result is bit-identical for any number of workers, including 0. Notes about the data and
    warnings of the model are logged, and `result.data.notes` has them too. Ctrl-C stops the training, and `train`
    returns the model so far. A second Ctrl-C interrupts the program.

    Args:
        model: an object or a class with the methods of `Model`, the name of a built-in model such as `"mlp"`,
            `"file.py:Name"`, or a `Job`. Classes can be defined in a notebook or in the running script.
        data: arrays `(X, y)`, a table such as a DataFrame together with `label`, or a name as in `data.source` of a
            job, such as `"train.csv"`. Not needed if `model` is a `Job`.
        labels: the labels, if `data` has only the features, or the name of their column.
        validation: data of the same kind, on which the model is scored during training. A number such as 0.2 holds out
            this share of the rows of `data`, if these are in memory. `seed` decides which rows.
        test: like `validation`, but scored at the end of training.
        options: the options of the model as a dict. For a built-in model or a class, you can also pass them as keyword
            arguments, as in `hidden=[128]`. Type checkers know only the options of built-in models.
        workers: number of worker processes on this machine. With 0, the model trains in this process, so you can use
            `print` and a debugger in its methods. By default, the model trains in this process, unless one worker for
            each core would save time. Ignored with `server`.
        servers: number of server processes that share the parameters; by default `server.partitions` of the job.
        server: address of a running server, whose workers train the model; see `Client`.
        run: directory for the files of the run, empty or new. By default, or with False, the run leaves no files. With
            `server`, you can also pass the directory of an earlier call with the same job, to continue that run.
        base: directory that relative paths start from; by default the folder of the job file, or the working directory.
        progress: True shows the progress, as notebooks do by default, and False does not. A function, or a list of
            them, gets every update. If one returns True, the run stops, and `train` returns the result so far.
        restarts: how many times each local process is restarted if it dies. A server continues from its last snapshot.
        transport: how local workers exchange tensors with the server, see `LocalCluster`. Ignored with `server`.
        wait: if the running server has another job, wait for that job to end.
        on_start: called with the local processes once they run, for example to get their address or process ids.
        settings: see the list below. The optimizer is given by its name, as in `optimizer="adam"`. Without settings,
            linear models and `mlp` get standardised features, and an optimizer and learning rate that suit them.

    Raises:
        RequestError: if the model, the data or a setting is invalid. The run directory is removed.
        JobFailed: if training failed, for example because the loss was no longer finite. The run directory has the
            history and the last parameters.
        Busy: if the running server has another job, without `wait`.
        Unreachable: if the running server does not answer.
    """
    if not script.is_for_worker():
        check_may_start("train()")
        own_script.count_call()
    if workers == 0 and server is None:
        servers = 1
    check_counts(workers or 1, 1 if servers is None else servers)
    check_transport(transport)
    show = progress_function(progress)
    if servers is not None:
        settings["partitions"] = servers
    sources = {"source": data, "test": test, "validation": validation}
    arguments = Arguments(model, sources, options, settings, base, labels)
    root = arguments.base
    if script.is_for_worker():
        script.give(arguments.by_part())
    if server is not None:
        with arguments.for_others() as job:
            if job.data.test:
                check_model(job, root)
            return _train_on_server(job, server, run, root, show, wait)
    with arguments.in_this_process() as job:
        check_model(job, root)
        if workers is None and needs_workers(job, root):
            workers = default_workers(job)
        if not workers:
            job = with_versions(job, root)
        directory = RunDirectory(job, run) if run else Unrecorded()
        if not workers:
            with TrainingRun(job, directory, root) as training, InProcessClient(job, root) as client:
                needs_others = workers is None and workers_pay_off(client, default_workers(job), bool(run))
                if not needs_others or not arguments.can_be_sent:
                    if run and arguments.can_be_sent:
                        # Other programs need the code and its signature to load the model of the run.
                        directory.write_job(arguments.with_code_in_files(job, directory.files))
                    directory.write_origin(RunOrigin("", str(root), 0))
                    return training.run(client, show)
            # Worker processes give the same result.
            workers = default_workers(job)
    warn_of_idle_workers(job, workers)
    try:
        job = with_versions(arguments.in_files(directory.files), root)
        directory.write_job(job)
    except OSError as error:
        directory.discard()
        raise RequestError(f"the data cannot be written for the workers: {error.strerror or error}") from None
    except BaseException:
        directory.discard()
        raise
    with exit_on_sigterm(), TrainingRun(job, directory, root) as training:
        directory.write_origin(RunOrigin(directory.job_id, str(root), workers))
        return training.here(workers, show, restarts, transport, on_start)


# `help(train)` lists the settings too.
train.__doc__ = f"{train.__doc__}\n    {Settings.__doc__}"


def _train_on_server(
    job: Job,
    server: Server,
    run: str | Path | Literal[False] | None,
    base: Path,
    progress: Progress | None,
    wait: bool,
) -> Result:
    """Train on a running server. If the run directory has this job, continue to follow it."""
    earlier = RunDirectory.earlier(run, job, is_local=False) if run else None
    directory, job = earlier or (RunDirectory(job, run) if run else Unrecorded(), job)
    with TrainingRun(job, directory, base, directory.was_submitted) as training, Client(server) as client:
        if directory.is_new:
            directory.write_origin(RunOrigin(directory.job_id, str(base), 0))
        try:
            return training.on_server(client, progress, wait)
        except JobFailed as error:
            if training.is_found or directory.is_new:
                raise
            # The job is not trained again unless the user asks for it.
            if RunDirectory.has_ended(directory.files):
                state = f"has ended, and the server no longer has its job. The results are in {run}"
            else:
                state = f"cannot continue: {error}"
            raise RequestError(f"the run in {run} {state}. To train the job again, choose a new directory") from None


def warn_of_idle_workers(job: Job, workers: int) -> None:
    """Log a warning if the data has fewer shards than there are workers."""
    if workers > job.data.shards:
        log.warning(
            "%d workers, but the data has %s, and each worker needs its own: set shards=%d to use all of them",
            workers,
            f"{job.data.shards} shard{'s' * (job.data.shards > 1)}",
            workers,
        )


def check_model(job: Job, base: Path) -> None:
    """Load the model and the methods, and look for the test data, to find errors before anything starts."""
    load_own_methods(job, base)
    test = job.data.test
    if test and ":" not in test and not (path := data_path(base, test)).exists():
        raise DataError(f"{path}: no such data file")
    if tables := declared_tables(load_model(job.task.use, job.task.options, base)):
        check_job(job, tables)
