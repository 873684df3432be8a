"""Trains a job on a running server, which may have other jobs, restart, or lose its disk."""

from __future__ import annotations

import logging
from collections.abc import Generator, Hashable
from contextlib import suppress

from paramserver.client.connection.client import FINAL_STATES
from paramserver.client.connection.status import Status
from paramserver.client.connection.updates import Update
from paramserver.client.progress.advice import idle_workers, missing_sites
from paramserver.client.progress.terminal import Progress
from paramserver.client.progress.view import View
from paramserver.models.loading.access import Access
from paramserver.models.loading.missing_files import needed_by_client
from paramserver.system.signals import Terminated
from paramserver.training.client import RunClient
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.training.in_process.client import InProcessClient
from paramserver.training.progress.stderr import WithNotes
from paramserver.training.results.result import Result
from paramserver.training.runs.attempt import CONTINUE_ADVICE, TrainingAttempt
from paramserver.training.runs.snapshot_copy import SnapshotCopier
from paramserver.wire.errors import (
    Busy,
    JobFailed,
    JobLost,
    NotAllowed,
    NotReady,
    NotSaved,
    ParamserverError,
    RequestError,
    Unreachable,
)
from paramserver.wire.job.names import user_and_host
from paramserver.wire.job.schema import Job

log = logging.getLogger(__name__)


class ServerAttempt(TrainingAttempt):
    """An attempt on a running server. Its run directory keeps a copy of a recent snapshot.

    `name` is the name of the job on the server; empty for the default.
    """

    #: Ctrl-C stops the job and prints how to fetch the parameters; see `train`.
    _returns_on_ctrl_c = False

    #: Set before the job is submitted.
    _client: RunClient

    def __init__(self, job: Job, directory: RunDirectory | None, access: Access, name: str = "") -> None:
        super().__init__(job, directory, access)
        self._name = name
        #: Whether the server has just resumed the job. The next update then gives the step at which it resumed.
        self._has_continued = False
        self._is_submitted = directory is not None and directory.was_submitted
        #: Whether to log idle workers, which happens once, and missing sites. The progress view shows both itself.
        self._reports_idle = self._logs_waits = False
        #: The situations in which a missing site was logged.
        self._logged_waits: set[Hashable] = set()
        #: The state of the job in the last update.
        self._state = ""
        self._copier: SnapshotCopier | None = None

    def check_before_start(self) -> None:
        """Load what the result needs. An error explains that the workers' copy of the model is not enough."""
        with needed_by_client():
            super().check_before_start()

    def detach(self, client: RunClient) -> Status:
        """Submit the job and return its status. A later `train` with the same directory fetches its result."""
        self._connect(client)
        self.check_before_start()
        self._record_code()
        self._submit(client)
        if not client.keeps_results() or self._job.server.durability == "none":
            log.warning(
                "the result will be lost when the next job starts: to keep it, the server must run without "
                "--no-state, and the job needs a server.durability other than 'none'"
            )
        return client.status(self.job_id)

    def _connect(self, client: RunClient) -> None:
        self._client = client
        # The job already contains all files that should be sent.
        client.sends_files = False
        if self._directory and self._directory.is_on_server:
            client.follow(self.job_id)
        elif not self._is_submitted:
            # Record the attempt before submitting, so that the job id is on disk by the time the server has the job.
            self.begin(None)

    def train(self, client: RunClient, progress: Progress | None) -> Result:
        """Train, and stop the job if this client fails or the user interrupts it with Ctrl-C."""
        self._connect(client)
        self._reports_idle = self._logs_waits = not isinstance(progress, WithNotes)
        try:
            return self.run(client, progress)
        except Unreachable as error:
            if not self._is_submitted or self._directory is None:
                raise
            raise Unreachable(f"{error}; the job continues when the server is back: then {CONTINUE_ADVICE}") from None
        except (Busy, JobFailed, NotAllowed):
            raise
        except (Terminated, SystemExit) as error:
            error.add_note("the job continues" if self._is_submitted else "the job was not started")
            raise
        except BaseException as error:
            # A refusal to continue must not stop the job of an earlier attempt.
            if self._is_over or self._has_failed or (isinstance(error, RequestError) and not self._is_recorded):
                raise
            # The first error is reported, even if the server cannot be reached any more.
            outcome = f"the server does not answer; check the job with: paramserver status --server {client.address}"
            with suppress(ParamserverError):
                outcome = self._withdraw(error)
            if isinstance(error, KeyboardInterrupt):
                error.add_note(outcome)
            raise

    def run(self, client: RunClient | InProcessClient, progress: Progress | None) -> Result:
        """Run the job, and submit it again if the server loses it."""
        assert isinstance(client, RunClient)
        self._client = client
        directory = self._directory
        was_done = False
        while True:
            try:
                return super().run(client, progress)
            except JobLost as error:
                if self._state == "waiting":
                    self._state = ""
                    log.warning("the server has lost the waiting job, and gets it again")
                    continue
                if directory is None:
                    raise
                # Resubmit only from a snapshot. Otherwise a server that always crashes early would restart the job
                # forever.
                if not directory.has_snapshot:
                    self._check_private(str(error))
                    raise JobLost(f"{error}. To start from the beginning, {CONTINUE_ADVICE}") from None
                if was_done:
                    raise JobLost(f"{error}. To restore it from {directory.path}, {CONTINUE_ADVICE}") from None
                was_done = self._state == "done"
                log.warning("the server has lost the job, and gets the newest snapshot in %s", directory.path)

    def _submit(self, _client: RunClient | InProcessClient) -> None:
        """Submit the job, or make the server continue it."""
        if not self._try_to_continue():
            self._client.submit(self.sent, job_id=self.job_id, name=self._name)
        self._is_submitted = True
        if self._directory:
            self._directory.history.create()
        if not self._is_recorded:
            self.begin(None)

    def _try_to_continue(self) -> bool:
        """Make the server continue the job, if necessary from the copy of a snapshot. Return whether it does."""
        directory = self._directory
        client = self._client
        if directory is None or (directory.is_new and not self._is_submitted):
            return False
        if client.resume(self.job_id, settings=self.sent, state=directory.state, name=self._name):
            if self._job.privacy is not None:
                # Delete the local snapshot. It is never updated for a private job, so resuming from it later would
                # repeat steps with new noise.
                directory.delete_state()
            self._has_continued = True
            return True
        self._check_restart(
            f"the server at {client.address} does not have the job, and {directory.path} has no snapshot"
        )
        return False

    def _updates(self, _client: RunClient | InProcessClient) -> Generator[Update]:
        if self._directory is None:
            yield from self._watch()
            return
        self._copier = SnapshotCopier(self._client, self._job, self._directory.state)
        with self._copier as copier:
            for update in self._watch():
                if self._has_continued:
                    self._has_continued = False
                    self._log_continued(update.step)
                copier.update(update.status)
                yield update

    def _pull(self, client: RunClient | InProcessClient) -> None:
        """Fetch the parameters before a large state, because the server may keep both only until its next job."""
        super()._pull(client)
        if self._copier is not None:
            self._copier.copy_final_state()

    def _watch(self) -> Generator[Update]:
        reason: str | None = None
        queue_position: tuple[str, ...] | None = None
        for update in self._client.watch():
            self._state = update.state
            if update.state != "waiting":
                self._log_advice(View(update.status))
                yield update
            elif update.status.reason != reason:
                reason = update.status.reason
                previous_position = queue_position
                # Log only when the queue changes. The reason includes the running job's step, so it changes far more
                # often.
                queue_position = self._jobs_ahead() or (reason,)
                if queue_position != previous_position:
                    log.warning("job %s waits for its turn: %s", update.status.name, reason)

    def _jobs_ahead(self) -> tuple[str, ...]:
        """Return the ids of the unfinished jobs before this one in the queue."""
        # Ignore errors here: `watch` handles a server that is unreachable or has lost the job.
        with suppress(ParamserverError, ValueError):
            queue = [job.job_id for job in self._client.jobs() if job.state not in FINAL_STATES]
            return tuple(queue[: queue.index(self.job_id)])
        return ()

    def _log_advice(self, view: View) -> None:
        """Log idle workers once, and a missing site whenever its situation changes."""
        if self._reports_idle and (advice := idle_workers(view)):
            self._reports_idle = False
            log.warning("%s", advice)
        if not self._logs_waits:
            return
        for wait in missing_sites(view):
            present_sites = frozenset((worker.site, worker.failure) for worker in view.status.workers)
            situation = wait.shard, wait.then, present_sites
            if situation not in self._logged_waits:
                self._logged_waits.add(situation)
                log.warning("%s", wait.reason)

    def _withdraw(self, error: BaseException) -> str:
        """Stop the job if the server still runs it. Return what happened to it, for the user."""
        self._client.follow(self.job_id)
        if isinstance(error, KeyboardInterrupt):
            self._client.check_answering()
        try:
            self._client.stop(reason=_stop_reason(error), interrupt=isinstance(error, KeyboardInterrupt))
        except (NotReady, JobFailed):
            return "the job had ended" if self._is_submitted else "the job was not started"
        except NotSaved as not_saved:
            return str(not_saved)
        if not self.begun:
            return "the job was stopped"
        export = f"paramserver export {self.job_id} --server {self._client.address} --out theta.safetensors"
        return f"the job was stopped; fetch its last parameters with: {export}"


def _stop_reason(error: BaseException) -> str:
    """Return the reason why a client stops its job, as shown in the server's status."""
    if isinstance(error, KeyboardInterrupt):
        return f"stopped by {user_and_host()} with Ctrl-C"
    reason = f"the client of {user_and_host()} failed: {type(error).__name__}"
    return f"{reason}: {error}" if str(error) else reason
