"""The processes of a script on one worker."""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from paramserver.system.cores import script_processes, visible_gpus
from paramserver.system.processes import start_command
from paramserver.system.supervisor import Supervisor
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.child_process import RESTART_EXIT_STATUS
from paramserver.wire.errors import Unreachable
from paramserver.wire.job.schema import Job
from paramserver.wire.logs import NOTICE_PREFIX
from paramserver.worker.project import (
    MainRecord,
    close_project,
    missing_file_hint,
    open_project,
    read_main,
    record_main,
    return_files,
    written_files_text,
)
from paramserver.worker.supervision.context import WorkerContext, in_background
from paramserver.worker.supervision.environment import script_environment
from paramserver.worker.supervision.own_copy import why_refused
from paramserver.worker.supervision.pipes import NOTICE, STDERR, STDOUT, PipedProcess

#: Time for a process to save its state after SIGTERM.
SHUTDOWN_GRACE_S = 10.0

#: After the main process has ended, the upload waits this long for the others here. They may write the same files.
_OTHERS_GRACE_S = 10.0

_RETRY_DELAY_S = 0.5

T = TypeVar("T")

_NOTICE_PREFIX = NOTICE_PREFIX.encode()
_TRACEBACK = b"Traceback (most recent call last)"

#: The error of a process is searched for in this many bytes at the end of its stderr.
_TAIL_BYTES = 1 << 14
#: Without a traceback, the error is this many lines at the end of stderr.
_TAIL_LINES = 15


class ScriptProcess(PipedProcess):
    """One process of a script, across all its restarts."""

    def __init__(self, context: WorkerContext, job_id: str, job: Job, folder: Path, number: int) -> None:
        self._context = context
        self._job_id = job_id
        self._job = job
        self._folder = folder
        self._number = number
        super().__init__(f"process {number} of worker {context.options.name}", context.pipes)

    def _start(self) -> subprocess.Popen[bytes]:
        context = self._context
        script = self._job.script
        assert script is not None
        #: The name under which the server knows the process. Every restart gets a new one.
        self.id = f"{context.options.name}/{self._number}#{os.urandom(4).hex()}"
        #: When the process ended without being restarted; infinite until then.
        self.ended_at = math.inf
        self._stderr_tail = b""
        folder = self._folder
        file = self._job.task.use
        if (
            not (context.options.access.is_restricted or script.module)
            and folder == context.options.access.base != Path.cwd()
        ):
            # The user's own copy runs where the command was given, as with `python ../train.py`.
            file = str(folder / file)
            folder = Path.cwd()
        target = ("-m", script.module) if script.module else ("--", file)
        environment = script_environment(context, script, self._job_id, self.id, self._number)
        popen_options = self._popen_options(environment, folder)
        return start_command([sys.executable, *target, *script.arguments], **popen_options)

    def report(self, main: str, reports_exit: bool) -> pb.ProcessReport:
        """Describe the process; without `reports_exit`, as if it were still running."""
        report = pb.ProcessReport(name=self.id, is_main=self.id == main)
        if reports_exit and self.ended_at < math.inf:
            report.exit_status = self.process.returncode
        if report.exit_status:
            start = self._stderr_tail.find(_TRACEBACK)
            text = (
                self._stderr_tail[start:] if start >= 0 else b"\n".join(self._stderr_tail.splitlines()[-_TAIL_LINES:])
            )
            report.error = text.decode(errors="replace").rstrip()
            if self._job.project:
                report.error += missing_file_hint(self._folder, report.error)
        return report

    def _on_stdout(self, data: bytes) -> None:
        self._context.reports.add(self._job_id, self.id, STDOUT, data)

    def _on_stderr_lines(self, lines: list[bytes]) -> None:
        add = partial(self._context.reports.add, self._job_id, self.id)
        text = b"".join(line for line in lines if not line.startswith(_NOTICE_PREFIX))
        add(STDERR, text)
        self._stderr_tail = (self._stderr_tail + text)[-_TAIL_BYTES:]
        for line in lines:
            if line.startswith(_NOTICE_PREFIX):
                add(NOTICE, line.removeprefix(_NOTICE_PREFIX).rstrip())


class Script:
    """Runs the script of one job, from the download of its project until its last process has ended.

    Args:
        is_trusted: the job comes from the program in which the worker runs, not from the server.
    """

    def __init__(self, context: WorkerContext, job_id: str, attempt: float, job: Job, is_trusted: bool) -> None:
        assert job.script is not None
        self._context = context
        self.job_id = job_id
        self.attempt = attempt
        self._job = job
        self._supervisor = Supervisor(restarts=context.options.restarts, report=partial(context.notify, job_id))
        self._children: list[ScriptProcess] = []
        self._main_id = ""
        self._extra_processes = 0
        self._refusal = ""
        count = (
            script_processes(context.options.processes, visible_gpus() > 0)
            if context.options.is_automatic
            else context.options.processes
        )
        self._planned_processes = 0 if job.script.is_running else count
        #: When the processes are killed; infinite until they were asked to end.
        self._deadline = math.inf
        #: Where the processes run; None if none may start.
        self._folder: Path | None = None
        #: The download of the project; None if the worker runs its own copy.
        self._project_download: Future[Path] | None = None
        #: The upload of the main process's files, or the removal of the folder; None until it begins.
        self._project_cleanup: Future[str] | None = None
        self._is_closed = False
        #: Why the main process's files could not be returned; usually empty.
        self._upload_error = ""
        #: The main process whose files are in the folder. It may have run in an earlier attempt or worker.
        self._main_here: MainRecord | None = None
        #: If that process had finished and only its files are returned now: the name under which it is reported.
        self._finished_id = ""
        options = context.options
        if options.site or options.shards:
            self._refusal = "a worker with --site or --shards runs no scripts: start another one without this option"
        elif job.script.is_running:
            return
        elif not (options.accepts_code or options.is_unrestricted):
            self._refusal = "only a worker that was started with --accept-code runs scripts"
        elif options.accepts_code and job.project:
            self._project_download = self._transfer(
                partial(open_project, context.options.server, job_id, job, context.options.access.base)
            )
        else:
            self._refusal = "" if is_trusted else why_refused(job, context.options.access.base)
            self._folder = None if self._refusal else context.options.access.base
        context.log(f"job {job_id}: {self._refusal or job.task.use}")

    @property
    def is_ending(self) -> bool:
        """Whether `end` was called."""
        return self._deadline < math.inf

    def report(self) -> pb.ReportRequest:
        """Describe the processes, except any that the worker terminated: their exit status is not the job's fault."""
        children = [child for child in self._children if child.alive or not self.is_ending]
        processes = [child.report(self._main_id, self._should_report_exit(child)) for child in children]
        if self._finished_id and not self.is_ending:
            status = 0 if self._is_closed else None
            processes.append(pb.ProcessReport(name=self._finished_id, is_main=True, exit_status=status))
        for process in processes:
            if process.is_main and not process.exit_status:
                process.error = self._upload_error
        return pb.ReportRequest(
            job_id=self.job_id,
            attempt=self.attempt,
            processes=processes,
            refusal=self._refusal,
            planned=self._planned_processes,
            has_main_files=self._main_here is not None,
        )

    def _should_report_exit(self, child: ScriptProcess) -> bool:
        """Return whether to report a child's exit: not until the files are uploaded, if it may be the main process."""
        if self._project_download is None or (child.process.returncode or 0) < 0:
            return True
        return self._is_closed if child.id == self._main_id else child.ended_at < self._context.reports.answered_at

    def on_response(self, response: pb.ReportResponse) -> None:
        """Act on an answer that names this job as the running one."""
        is_new_attempt = response.attempt != self.attempt
        if self.is_ending:
            return
        if self._project_cleanup is not None or self._refusal:
            names = self._finished_id, *(child.id for child in self._children)
            if is_new_attempt or any(name in response.restart for name in names):
                # End this `Script`, so that the worker starts over with a new one.
                self.end()
            return
        self.attempt = response.attempt
        self._main_id = response.main
        self._follow_main()
        self._extra_processes = response.further
        for child in self._children:
            reason = response.restart.get(child.id, "")
            has_ended = child.ended_at < math.inf
            if has_ended and (reason or is_new_attempt):
                self._context.notify(self.job_id, reason)
                self._supervisor.forget(child)
                with self._handling_start_errors():
                    child.start_again()
                if self.is_ending:
                    return
            elif reason:
                child.kill(f"process {child.id}: {reason}")

    def _follow_main(self) -> None:
        """Record whether the main process runs here. If it has moved away, tell the owner which files stay behind."""
        folder = self._folder
        here = self._main_here
        if self._project_download is None or folder is None or self._main_id in ("", here and here.process):
            return
        if any(child.id == self._main_id for child in self._children):
            self._record_main(folder, MainRecord(self._main_id))
        elif here is not None:
            self._record_main(folder, None)
            if files := written_files_text(folder):
                self._context.notify(self.job_id, f"the main process has moved, so these files stay behind: {files}")

    def _record_main(self, folder: Path, main: MainRecord | None) -> None:
        self._main_here = main
        record_main(folder, main)

    def _resume_upload(self) -> None:
        """Return the files of a main process that has finished here before, instead of running the script again."""
        here = self._main_here
        if here is None or not here.is_finished or self._main_id not in ("", here.process):
            return
        # After a restart of the worker, the server still waits for the process under its old name.
        self._finished_id = self._main_id or f"{self._context.options.name}/0#{os.urandom(4).hex()}"
        self._context.notify(self.job_id, "the script has finished earlier, so only its files are returned now")
        self._close_project(returns=True)
        self._context.reports.send_soon()

    def end(self) -> None:
        """Ask the processes to end."""
        if not self.is_ending:
            self._deadline = time.monotonic() + SHUTDOWN_GRACE_S
            for child in self._children:
                child.process.terminate()

    def supervise(self) -> bool:
        """Start and restart processes. Return False once they have all ended after `end`."""
        if self._project_cleanup is not None and self._project_cleanup.done() and not self._is_closed:
            self._on_project_closed(self._project_cleanup)
        if self._project_download is not None and self._project_download.done() and self._folder is None:
            if error := self._project_download.exception():
                self._refusal = str(error)
            else:
                self._folder = self._project_download.result()
                self._main_here = read_main(self._folder)
                if not self.is_ending:
                    self._resume_upload()
        if self.is_ending:
            return self._wind_down()
        if self._folder is not None and self._project_cleanup is None and not self._refusal:
            with self._handling_start_errors():
                self._keep_running(self._folder)
        return True

    @contextmanager
    def _handling_start_errors(self) -> Iterator[None]:
        """Keep the worker alive if the system refuses to start a process, for example for very long arguments."""
        try:
            yield
        except (OSError, ValueError) as error:
            if self._children:
                # Start over with a new `Script`, instead of leaving the other processes unsupervised.
                self._context.notify(self.job_id, f"a process cannot be started: {error}")
                self.end()
            else:
                self._refusal = f"the script cannot be started: {error}"

    def _keep_running(self, folder: Path) -> None:
        context = self._context
        for number in range(
            len(self._children), min(context.options.processes, self._planned_processes + self._extra_processes)
        ):
            self._children.append(ScriptProcess(context, self.job_id, self._job, folder, number))
            context.reports.send_soon()
        for child in self._children:
            if child.ended_at == math.inf and (status := child.collect()) is not None:
                if status == RESTART_EXIT_STATUS:
                    child.start_again()
                elif status >= 0 or not self._supervisor.keep_running(child):
                    child.ended_at = time.monotonic()
                if child.alive or child.ended_at < math.inf:
                    context.reports.send_soon()
        main = next((child for child in self._children if child.id == self._main_id), None)
        if main is not None and main.ended_at < math.inf and main.process.returncode >= 0:
            others_have_ended = all(child.ended_at < math.inf for child in self._children)
            if others_have_ended or main.process.returncode or time.monotonic() > main.ended_at + _OTHERS_GRACE_S:
                if self._project_download is not None:
                    self._record_main(folder, MainRecord(main.id, is_finished=main.process.returncode == 0))
                self._close_project(returns=True)

    def _close_project(self, returns: bool) -> None:
        folder = self._folder
        if self._project_download is None or folder is None or self._project_cleanup is not None:
            return

        def close() -> str:
            if returns:
                self._upload_error = return_files(self._context.options.server, self.job_id, folder)
            notice = close_project(folder)
            return "" if self._upload_error else notice

        self._project_cleanup = self._transfer(close)

    def _transfer(self, function: Callable[[], T]) -> Future[T]:
        """Call a function in the background, and again for as long as the server is unreachable."""

        def retry() -> T:
            while not self.is_ending:
                with suppress(Unreachable):
                    return function()
                time.sleep(_RETRY_DELAY_S)
            return function()

        return in_background(retry)

    def _on_project_closed(self, closing: Future[str]) -> None:
        if error := closing.exception():
            self._upload_error = f"the files stay on worker {self._context.options.name} in {self._folder}: {error}"
        else:
            self._context.notify(self.job_id, closing.result())
        # After a success, the error makes the job fail, and the owner sees it as the reason.
        if any(child.id == self._main_id and child.process.returncode for child in self._children):
            self._context.notify(self.job_id, self._upload_error)
        self._is_closed = True
        self._context.reports.send_soon()

    def _wind_down(self) -> bool:
        if time.monotonic() >= self._deadline:
            for child in self._children:
                child.kill()
        if None in [child.collect() for child in self._children]:
            return True
        self._close_project(returns=False)
        return (
            self._project_cleanup is not None
            and not self._is_closed
            and time.monotonic() < self._deadline + SHUTDOWN_GRACE_S
        )
