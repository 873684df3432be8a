"""Trains a job from submission to result, with local processes or on a running server."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

from paramserver.client.connection.client import ENDED, Client, Point, user_and_host
from paramserver.client.local.cluster import START_S, LocalCluster, Others, check_counts, check_transport
from paramserver.client.local.in_process import InProcessClient
from paramserver.client.local.supervisor import MAX_RESTARTS
from paramserver.client.privacy import check_accountant
from paramserver.client.progress.callbacks import Progress, ProgressArgument, asks_to_stop, progress_function
from paramserver.client.progress.status import mode, step
from paramserver.client.progress.terminal import WithNotes
from paramserver.client.results.evaluate import encoding_of, evaluate, open_test
from paramserver.client.results.files import is_full
from paramserver.client.results.result import Result
from paramserver.client.results.run_directory import RunDirectory, Unrecorded
from paramserver.client.results.trained_model import TrainedModel
from paramserver.client.results.training_data import TrainingData
from paramserver.client.settings.python_words import in_python
from paramserver.client.training import learning_checks
from paramserver.client.training.ctrl_c import STOPPED, CtrlC, Terminated
from paramserver.data.user.script import program_of
from paramserver.data.user.user_code import check_may_start
from paramserver.server.storage.state_directory import has_other_job
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import (
    Busy,
    JobFailed,
    NotReady,
    NotSaved,
    ParamserverError,
    RequestError,
    Unreachable,
    failure,
)
from paramserver.wire.fingerprint import theta_sha256
from paramserver.wire.job import Job
from paramserver.wire.logs import warn_once
from paramserver.worker.file_versions import check_code
from paramserver.worker.models import Model, load_model, reads_examples
from paramserver.worker.shards.batches import Batch

#: How long a server may take to restart during a job. Workers wait just as long.
ABSENT_S = 60.0

log = logging.getLogger(__name__)


def resume(
    run: str | Path,
    workers: int | None = None,
    progress: ProgressArgument = None,
    restarts: int = MAX_RESTARTS,
    transport: str = "auto",
) -> Result:
    """Resume an interrupted run that was started on this machine, and return the result.

    The run continues from its last snapshot, or from the beginning if it has none. If the run is finished, its result
    is returned again.

    Args:
        run: the run directory.
        workers: number of worker processes; by default the same number as before.
        progress: see `train`. The updates repeat the history from the start.
        restarts: see `train`.
        transport: see `train`.

    Raises:
        RequestError: if the directory does not contain a run that was started on this machine, or is damaged.
        JobFailed: if training failed.
    """
    check_may_start("resume()")
    show = progress_function(progress)
    directory, job, origin = RunDirectory.reopen(run)
    if not origin.job_id:
        raise RequestError(f"the run in {run} was trained without processes, and cannot be resumed: start it again")
    if not origin.workers:
        raise RequestError(
            f"the run in {run} is trained by a running server; continue it with: "
            f"paramserver train JOB.toml --server ADDR --run {run}"
        )
    count = origin.workers if workers is None else workers
    check_counts(count)
    check_transport(transport)
    root = Path(origin.base)
    check_code(job, job.task.use, root)
    load_model(job.task.use, job.task.options, root)
    with TrainingRun(job, directory, root) as training:
        return training.here(count, show, restarts, transport)


class TrainingRun:
    """One job on one server, with its run directory.

    As a context manager, it records a failure or an interruption. A new run that is refused leaves no files.
    """

    #: Loaded by `run`.
    _model: Model

    def __init__(self, job: Job, directory: RunDirectory | Unrecorded, base: Path, is_submitted: bool = False) -> None:
        # `result.job` can be trained again from another working directory.
        self._job = job.in_folder(base)
        self.directory = directory
        self._base = base
        #: The result so far.
        self._result = Result(job=self._job, run=directory.path, modes={0: job.train.mode})
        self._is_submitted = is_submitted
        #: The server has answered about the job.
        self.is_found = False
        #: The job is over, and its results are being written.
        self._is_over = False
        self._has_failed = False
        self._test: Batch | None = None
        #: Workers whose refusal of the job has been logged.
        self._refusing: set[str] = set()
        #: Whether the job is on a running server. If so, Ctrl-C prints how to fetch the parameters.
        self._is_on_server = False
        #: How to continue, for example if the results cannot be written now.
        self._continue = f"run: paramserver train --resume {directory.path}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, KeyboardInterrupt | SystemExit):
            by = "the user" if type(error) is KeyboardInterrupt else str(error) or "the program"
            self._record("interrupted", f"interrupted by {by}")
        elif isinstance(error, ParamserverError):
            if self._is_over or (self._is_submitted and isinstance(error, Unreachable)):
                # The server still has the job or its result, so the run can continue.
                self._record("interrupted", str(error))
            elif self.begun or isinstance(error, JobFailed):
                self._record("failed", str(error))
            elif self.directory.is_new:
                self.directory.discard()
        elif error is not None:
            self._record("failed", f"{type(error).__name__}: {error}")

    @property
    def begun(self) -> bool:
        """Whether at least one step has finished."""
        return bool(self._result.history)

    def here(
        self,
        workers: int,
        progress: Progress | None,
        restarts: int = MAX_RESTARTS,
        transport: str = "auto",
        on_start: Callable[[LocalCluster], object] | None = None,
        others: Others | None = None,
    ) -> Result:
        """Run with local processes, which are restarted if they die."""
        # Without a state directory, the job ends with its server.
        state = self.directory.state if self._job.server.durability != "none" else None
        if state is not None and any(has_other_job(folder, self._job) for folder in (state, *state.glob("server-*"))):
            # The workers are unrestricted, and would run the other job's code.
            raise RequestError(f"{state} has the state of another job: choose a new run directory")
        logs, servers = self.directory.logs, self._job.server.partitions
        try:
            cluster = LocalCluster(workers, logs, self._base, state, restarts, transport, servers, others)
            with cluster, Client(cluster.address, START_S, cluster.check) as client:
                if on_start is not None:
                    on_start(cluster)
                # Otherwise, the first worker to join would read the data of all shards.
                cluster.wait_for_workers(client)
                return self.run(client, progress)
        except JobFailed as error:
            # On a full disk, a process can fail with any kind of error, or without logging one.
            if self.directory.path is None or not is_full(self.directory.path):
                raise
            raise JobFailed(
                f"the disk of {self.directory.path} is full: free some space, then {self._continue}\n{error}"
            ) from None
        except KeyboardInterrupt as error:
            if self.directory.path is not None:
                resume = f"paramserver train --resume {self.directory.path}"
                error.add_note(f"continue with: {resume if others is None else 'the same command'}")
            raise

    def on_server(self, client: Client, progress: Progress | None, wait: bool) -> Result:
        """Run on a running server. Stop the job if this client fails or the user interrupts it with Ctrl-C.

        A job that names the running script continues, because the module can be fetched later.
        """
        self._is_on_server = True
        self._continue = f"run the same command again, with --run {self.directory.path}"
        if self._is_submitted:
            client.follow(self.directory.job_id)
        try:
            return self.run(client, progress, wait)
        except Unreachable as error:
            if self._is_submitted and self.directory.path is None:
                self._say_how_to_get_model(client, error, "The job continues as long as the server runs.")
            if not self._is_submitted or self.directory.path is None:
                raise
            raise Unreachable(f"{error}; the job continues when the server is back: then {self._continue}") from None
        except Busy as error:
            self._say_how_to_get_model(client, error, "The job may be from an earlier start of this script.")
            raise
        except JobFailed:
            raise
        except (Terminated, SystemExit) as error:
            what = "the job continues" if self._is_submitted else "the job was not started"
            again = "" if self.directory.path is None else f"; {self._continue}"
            error.add_note(f"{what}{again}")
            raise
        except BaseException as error:
            if self._is_over or self._has_failed:
                raise
            if self._is_submitted and program_of(self._job.task.use):
                self._say_how_to_get_model(client, error, "The job continues as long as the server runs.")
                raise
            # The first error is reported, even if the server cannot be reached any more.
            outcome = f"the server does not answer; check the job with: paramserver status --server {client.address}"
            with suppress(ParamserverError):
                outcome = self._withdraw(client, _why_stopped(error))
            if isinstance(error, KeyboardInterrupt):
                error.add_note(outcome)
            raise

    def _say_how_to_get_model(self, client: Client, error: BaseException, why: str) -> None:
        """If the job names the running script, add a note to the error: anybody with the script can fetch the model."""
        if program_of(self._job.task.use):
            at = client.address
            way = f"paramserver export --server {at} --out FILE"
            if hasattr(self._model, "trained"):
                way = f"paramserver.torch.load(server={at!r})"
            error.add_note(
                f"{why} To get its parameters at any time: {way}. To stop it: paramserver stop --server {at}"
            )

    def _withdraw(self, client: Client, reason: str) -> str:
        """Stop the job if the server still runs it. Return what happened to it, for the user."""
        if client.status().job_id != self.directory.job_id:
            return "the job had ended" if self._is_submitted else "the job was not started"
        try:
            client.stop(reason)
        except NotReady:
            return "the job had ended"
        except NotSaved as error:
            return str(error)
        if not self.begun:
            return "the job was stopped"
        export = f"paramserver export --server {client.address} --out theta.npz"
        return f"the job was stopped; fetch its last parameters with: {export}"

    def _submit(self, client: Client | InProcessClient, wait: bool) -> None:
        """Submit the job. With `wait`, first wait for the end of another job."""
        while not self._is_submitted:
            try:
                client.submit(self._job, self.directory.job_id)
                self._is_submitted = True
            except Busy:
                if not wait:
                    raise
                other = ""
                for update in client.watch(absent_s=ABSENT_S):
                    if update.status.job_id != other and update.state not in ENDED:
                        other = update.status.job_id
                        owner = f" of {update.status.submitted_by}" if update.status.submitted_by else ""
                        steps = f"step {update.step} of {update.total_steps or '?'}"
                        log.warning(
                            "waiting for job %s%s to end (it is at %s); your job can start then", other, owner, steps
                        )

    def run(self, client: Client | InProcessClient, progress: Progress | None, wait: bool = False) -> Result:
        """Submit the job, follow it to its end, evaluate the parameters and write the results."""
        job = self._job
        if job.privacy is not None:
            check_accountant()
        # Load the model before training, so that later edits to its file change neither the scores nor the predictions.
        check_code(job, job.task.use, self._base)
        self._model = load_model(job.task.use, job.task.options, self._base)
        self._submit(client, wait)
        ctrl_c = CtrlC(lambda: self.begun and not self._is_on_server)
        with ctrl_c:
            status = self._follow(client, progress, ctrl_c)
        if status.state == "failed":
            self._has_failed = True
            if self.begun:
                with suppress(ParamserverError):
                    self._pull(client)
            raise failure(status.failure, status.reason)
        with suppress(NotReady):
            self._pull(client)
        # The parameters are here, so the result does not depend on the server any more.
        with suppress(ParamserverError):
            self._update(timeline=client.timeline())
        self._update(status=status.state, reason=status.reason, steps=step(status), seconds=status.seconds)
        result = self._evaluated(status) if self._result.theta else self._result
        self._is_over = True
        try:
            self._write(result)
        except RequestError as error:
            raise RequestError(
                f"the job is {status.state}, but its results cannot be written: {error}; free some space, then "
                f"{self._continue}"
            ) from None
        self.directory.delete_data()
        return result

    def _evaluated(self, status: pb.StatusResponse) -> Result:
        """Return the result with the trained model, its test scores, and warnings if it has learnt too little."""
        job, model, theta = self._job, self._model, self._result.theta
        test = self._open_test(status)
        metrics = {} if test is None else evaluate(job, theta, test, self._base, model)
        if (data := self._result.data) is not None:
            notes = learning_checks.after_training(job, status, self._result.history, model, theta, self._base)
            self._set_data(replace(data, notes=(*data.notes, *notes)))
            for note in notes:
                warn_once(log, in_python(note))
        if reads_examples(model):
            theta = model.whole_theta(theta, self._result.steps)
        trained = TrainedModel(self._model, job, encoding_of(job, status), theta)
        return replace(self._result, theta=theta, metrics=metrics, model=trained)

    def _open_test(self, status: pb.StatusResponse) -> Batch | None:
        if self._test is None and self._job.data.test:
            self._test = open_test(self._job, status, self._base, self._model)
        return self._test

    def _pull(self, client: Client | InProcessClient) -> None:
        """Fetch the parameters with the best validation score, or the last ones.

        L-BFGS ends at the minimum, so its last parameters are used, unless the user set `early_stopping` or `watch`.
        """
        stop = self._job.stop
        wants_best = not self._job.optimizer.searches or stop.early_stopping > 0 or stop.watch != "loss"
        theta, version = client.pull(best=wants_best)
        best = next((each for each in self._result.validations if each.version == version), None)
        self._update(theta=theta, theta_sha256=theta_sha256(theta), best=best)

    def _record(self, status: str, reason: str) -> None:
        """Write the result of a run that failed or was interrupted."""
        if not self.is_found and self.directory.path is not None and RunDirectory.has_ended(self.directory.path):
            # Keep the complete result of an earlier attempt.
            return
        last = self._result.history[-1] if self._result.history else Point(0, 0, 0.0, 0.0, 0)
        self._update(status=status, reason=reason, steps=last.step, seconds=last.seconds, timeline=())
        # A failure to write must not hide the original error.
        with suppress(RequestError):
            self._write(self._result)

    def _update(self, **fields: Any) -> None:
        self._result = replace(self._result, **fields)

    def _set_data(self, data: TrainingData) -> None:
        self._update(data=data)
        self.directory.write_data(data)

    def _write(self, result: Result) -> None:
        self.directory.finish(
            self._job, result.history, result.theta, result.summary(), result.validations, result.modes, result.timeline
        )

    def _follow(self, client: Client | InProcessClient, progress: Progress | None, ctrl_c: CtrlC) -> pb.StatusResponse:
        for update in client.watch(absent_s=ABSENT_S):
            status, result = update.status, self._result
            if not self.is_found:
                self.is_found = True
                self.directory.clear_history()
            self._update(gradient_counts={worker.name: worker.pushes for worker in (*status.workers, *status.left)})
            for worker in status.workers:
                # If the job fails, its reason says this too.
                if worker.state.startswith("failed: ") and worker.name not in self._refusing and not status.failure:
                    self._refusing.add(worker.name)
                    log.warning("worker %s takes no part: %s", worker.name, worker.state.removeprefix("failed: "))
            # Keep the maximum, because the status no longer counts the bytes of workers that have left.
            self._update(bytes_exchanged=max(result.bytes_exchanged, status.bytes_received + status.bytes_sent))
            if (present := mode(status)) not in ("", [*result.modes.values()][-1]):
                result.modes[update.step] = present
            result.history.extend(update.points)
            result.validations.extend(update.validations)
            self.directory.append(update.points, update.validations)
            # Workers can add notes during training.
            is_new = result.data is None or len(status.stats.notes) > len(result.data.stats.notes)
            if is_new and status.HasField("stats"):
                data = TrainingData.of(status)
                self._set_data(data)
                if not isinstance(progress, WithNotes):
                    for note in data.notes:
                        warn_once(log, in_python(note))
            why = "stopped by the function progress" if progress is not None and asks_to_stop(progress(update)) else ""
            why = STOPPED if ctrl_c.is_pressed else why
            if why and status.state not in ENDED:
                # The job may have ended in the meantime.
                with suppress(NotReady, NotSaved):
                    client.stop(why)
            # Open the test data early, to find errors in them before hours of training. After the end of the job the
            # parameters are more urgent, because the server may keep them only until the next job.
            if status.state not in ENDED and status.HasField("stats"):
                self._open_test(status)
        return status


def _why_stopped(error: BaseException) -> str:
    """Return why a client stops its job, for everybody who sees the status of the server."""
    if isinstance(error, KeyboardInterrupt):
        return f"stopped by {user_and_host()} with Ctrl-C"
    return f"the client of {user_and_host()} failed: {type(error).__name__}: {error}".rstrip(": ")
