"""The function `resume`, which continues a run from its directory alone."""

from __future__ import annotations

from pathlib import Path

from paramserver.dashboard.process import check_can_show
from paramserver.launch.local.cluster import check_counts, check_transport
from paramserver.models.loading.access import Access
from paramserver.models.loading.session_objects import PREFIX
from paramserver.models.loading.user_code import check_may_start
from paramserver.snapshots.repartition import with_partitions
from paramserver.system.signals import exit_on_sigterm
from paramserver.system.supervisor import MAX_RESTARTS
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.training.directory.run_origin import Record, signed_record
from paramserver.training.progress.callbacks import ProgressArgument, progress_function
from paramserver.training.results.result import Result
from paramserver.training.runs.attempt import TrainingAttempt
from paramserver.wire.errors import JobError, RequestError
from paramserver.wire.security.keys import KEY_VARIABLE

_SAME_COMMAND = "To continue it, run the command that started it again"


def resume(
    run: str | Path,
    workers: int | None = None,
    progress: ProgressArgument = None,
    restarts: int = MAX_RESTARTS,
    transport: str = "auto",
    servers: int | None = None,
    dashboard: bool = False,
) -> Result:
    """Continue a run with the model and the data in its directory, and return the result.

    Repeating the original call of `train` has the same effect. Use `resume` if you cannot repeat that call, for
    example because its data were split without a seed. If the run is finished, its result is returned again.

    Example:
        >>> from tempfile import TemporaryDirectory
        >>> import paramserver as ps
        >>> with TemporaryDirectory() as run:
        ...     first = ps.train("linear_regression", "builtin:linear", optimizer="sgd", steps=20, workers=0, run=run)
        ...     again = ps.resume(run)
        >>> again.status, again.steps, again.theta_sha256 == first.theta_sha256
        ('done', 20, True)

    Args:
        run: the run directory.
        workers: number of worker processes; by default the same number as before.
        progress: see `train`. The updates repeat the history from the start.
        restarts: see `train`.
        transport: see `train`.
        servers: number of server processes; by default the same number as before.
        dashboard: see `train`.

    Raises:
        RequestError: if the directory does not contain a run that you started on this machine, or is damaged.
        JobFailed: if training failed.
    """
    check_may_start("resume()")
    show = progress_function(progress)
    job, origin = resumable_record(Path(run))
    assert origin.workers is not None
    count = origin.workers if workers is None else workers
    if dashboard:
        check_can_show(workers)
        count = count or 1
    # Training in this process has one server, so several need a worker process.
    servers = servers if servers is not None else job.server.partitions if count else 1
    check_counts(count or int(servers == 1), servers)
    job = with_partitions(job, servers)
    check_transport(transport)
    access = Access.unrestricted(Path(origin.base))
    with exit_on_sigterm(), RunDirectory(run) as directory, TrainingAttempt(job, directory, access) as training:
        if directory.is_done(directory.path):
            return training.earlier_result()
        training.check_before_start()
        if not count:
            with training.in_this_process() as client:
                return training.run(client, show)
        return training.run_locally(count, show, restarts, transport, dashboard=dashboard)


def resumable_record(run: Path) -> Record:
    """Return the record of a run that can continue from its directory alone, or else raise a `RequestError`."""
    try:
        record = signed_record(run)
    except OSError as error:
        raise RequestError(
            f"{run} does not contain a run that was started on this machine: {error.filename}: {error.strerror}"
        ) from None
    except (JobError, ValueError) as error:
        raise RequestError(f"{run} does not contain a run that can be resumed: {error}") from None
    if record is None:
        raise RequestError(
            f"the run in {run} is not signed with your key. It is not resumed, because its job could run any code. "
            f"{_SAME_COMMAND}, or, if you trust it, set {KEY_VARIABLE} to the key that it was started with"
        )
    if not record.origin.job_id:
        raise RequestError(f"{run} has a saved model, and no run: to train it further, pass it to train() as start")
    if record.job.is_script:
        raise RequestError(f"{run} has the run of a script. {_SAME_COMMAND}")
    if record.origin.workers is None:
        raise RequestError(f"the run in {run} is trained by a running server. {_SAME_COMMAND}")
    if record.job.task.use.startswith(PREFIX) or record.job.data.source.startswith(PREFIX):
        raise RequestError(f"the model or the data of the run in {run} could not be saved with it. {_SAME_COMMAND}")
    return record
