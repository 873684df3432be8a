"""Trains a job on a running server, which may be busy, restart, or lose its disk."""

from __future__ import annotations

import logging
from collections.abc import Generator
from contextlib import suppress

from paramserver.client.connection.client import ENDED, Client, Update, user_and_host
from paramserver.client.connection.snapshot_copy import SnapshotCopier
from paramserver.client.local.in_process import InProcessClient
from paramserver.client.progress.status import idle_workers
from paramserver.client.progress.terminal import Progress, WithNotes
from paramserver.models.loading.access import Access
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.training.directory.unrecorded import Unrecorded
from paramserver.training.results.result import Result
from paramserver.training.runs.training_run import CONTINUE, TrainingRun
from paramserver.wire.errors import (
    Busy,
    JobFailed,
    JobLost,
    NotReady,
    NotSaved,
    ParamserverError,
    RequestError,
    Unreachable,
)
from paramserver.wire.job.schema import Job
from paramserver.wire.system.signals import Terminated

log = logging.getLogger(__name__)


class ServerRun(TrainingRun):
    """An attempt on a running server. Its run directory keeps a copy of a recent snapshot.

    With `wait`, it waits until the server's current job has ended.
    """

    #: Ctrl-C stops the job and prints how to fetch the parameters, see `train`.
    _returns_on_ctrl_c = False

    #: Set by `train`.
    _client: Client

    def __init__(self, job: Job, directory: RunDirectory | Unrecorded, access: Access, wait: bool) -> None:
        super().__init__(job, directory, access)
        self._wait = wait
        #: The server has continued the job, and the next update says from which step.
        self._has_continued = False
        self._is_submitted = directory.was_submitted
        #: Whether to log that workers are idle. This happens once, and not if the progress view shows it.
        self._reports_idle = True

    def train(self, client: Client, progress: Progress | None) -> Result:
        """Train, and stop the job if this client fails or the user interrupts it with Ctrl-C."""
        self._client = client
        self._reports_idle = not isinstance(progress, WithNotes)
        if self.directory.is_on_server:
            client.follow(self.directory.job_id)
        elif not self._is_submitted:
            # The id must be on disk before a server has the job.
            self._begin(self._job, None)
        try:
            return self._run_until_done(progress)
        except Unreachable as error:
            if not self._is_submitted or self.directory.path is None:
                raise
            raise Unreachable(f"{error}; the job continues when the server is back: then {CONTINUE}") from None
        except (Busy, JobFailed):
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

    def _run_until_done(self, progress: Progress | None) -> Result:
        while True:
            try:
                return self.run(self._client, progress)
            except JobLost as error:
                if self.directory.path is None:
                    raise
                # Without a snapshot, a server that crashes early every time would start the job again and again.
                if not self.directory.has_snapshot:
                    self._check_private(str(error))
                    raise JobLost(f"{error}. To start from the beginning, {CONTINUE}") from None
                log.warning("the server has lost the job, and gets the newest snapshot in %s", self.directory.path)

    def _submit(self, _client: Client | InProcessClient) -> None:
        """Submit the job, or make the server continue it."""
        while True:
            try:
                if not self._is_continued():
                    self._client.submit(self._job, self.directory.job_id)
                break
            except Busy:
                if not self._wait:
                    raise
                self._wait_for_other_job()
        self._is_submitted = True
        if not self._is_recorded:
            self._begin(self._job, None)

    def _is_continued(self) -> bool:
        """Make the server continue the job, if necessary from the copy of a snapshot. Return whether it does."""
        directory, client = self.directory, self._client
        if directory.path is None or (directory.is_new and not self._is_submitted):
            return False
        if client.resume(self._job, directory.job_id, directory.state):
            if self._job.privacy is not None:
                # The server sends no newer copies. Continuing from this one later would repeat steps with new noise.
                directory.delete_state()
            self._has_continued = True
            return True
        self._check_restart(
            f"the server at {client.address} does not have the job, and {directory.path} has no snapshot"
        )
        return False

    def _wait_for_other_job(self) -> None:
        self._client.follow("")
        other = ""
        for update in self._client.watch():
            if update.status.job_id != other and update.state not in ENDED:
                other = update.status.job_id
                owner = f" of {update.status.submitted_by}" if update.status.submitted_by else ""
                steps = f"step {update.step} of {update.total_steps or '?'}"
                log.warning("waiting for job %s%s to end (it is at %s); your job can start then", other, owner, steps)

    def _updates(self, _client: Client | InProcessClient) -> Generator[Update]:
        if self.directory.path is None:
            yield from self._watch()
            return
        with SnapshotCopier(self._client, self._job, self.directory.state) as copier:
            for update in self._watch():
                if self._has_continued:
                    self._has_continued = False
                    self._say_continued(update.step)
                copier.update(update.status)
                yield update

    def _watch(self) -> Generator[Update]:
        for update in self._client.watch():
            if self._reports_idle and (advice := idle_workers(update.status)):
                self._reports_idle = False
                log.warning("%s", advice)
            yield update

    def _withdraw(self, error: BaseException) -> str:
        """Stop the job if the server still runs it. Return what happened to it, for the user."""
        if self._client.status().job_id != self.directory.job_id:
            return "the job had ended" if self._is_submitted else "the job was not started"
        try:
            self._client.stop(_why_stopped(error), interrupt=isinstance(error, KeyboardInterrupt))
        except NotReady:
            return "the job had ended"
        except NotSaved as not_saved:
            return str(not_saved)
        if not self.begun:
            return "the job was stopped"
        export = f"paramserver export --server {self._client.address} --out theta.npz"
        return f"the job was stopped; fetch its last parameters with: {export}"


def _why_stopped(error: BaseException) -> str:
    """Return the reason why a client stops its job, as shown in the server's status."""
    if isinstance(error, KeyboardInterrupt):
        return f"stopped by {user_and_host()} with Ctrl-C"
    return f"the client of {user_and_host()} failed: {type(error).__name__}: {error}".rstrip(": ")
