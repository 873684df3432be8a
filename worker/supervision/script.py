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
from paramserver.system.supervisor import ONE_THREAD, Supervisor, child_environment
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import Unreachable
from paramserver.wire.job.schema import Job
from paramserver.worker.project import close_project, open_project, why_missing
from paramserver.worker.supervision.own_copy import why_refused
from paramserver.worker.supervision.pipes import NOTICE, START_AGAIN, STDERR, STDOUT, Piped
from paramserver.worker.supervision.setting import Setting, in_background

#: Time for a process to save its state after SIGTERM.
GRACE_S = 10.0

_RETRY_S = 0.5

_STARTUP = str(Path(__file__).with_name("startup"))

T = TypeVar("T")

_PREFIX, _TRACEBACK = b"paramserver: ", b"Traceback (most recent call last)"

#: The error of a process is taken from this many bytes of stderr. Without a traceback, it is their last lines.
_TAIL_BYTES, _TAIL_LINES = 1 << 14, 15


class ScriptProcess(Piped):
    """One place for a process of a script."""

    def __init__(self, setting: Setting, job_id: str, job: Job, folder: Path, number: int) -> None:
        self._setting, self._job_id, self._job, self._folder, self._number = setting, job_id, job, folder, number
        super().__init__(f"process {number} of worker {setting.options.name}", setting.pipes)

    def _start(self) -> subprocess.Popen[bytes]:
        setting, script = self._setting, self._job.script
        assert script is not None
        #: The name under which the server knows this start.
        self.id = f"{setting.options.name}/{self._number}#{os.urandom(4).hex()}"
        #: When the worker saw an end after which it does not start the process again.
        self.ended_at = math.inf
        self._tail = b""
        # A launcher such as torchrun starts a worker with one process for each GPU.
        rank = os.environ.get("LOCAL_RANK", "0") if setting.options.processes == 1 else str(self._number)
        own = {
            "PARAMSERVER_SERVER": setting.options.server,
            "PARAMSERVER_JOB": self._job_id,
            "PARAMSERVER_PROCESS": self.id,
        }
        own |= {"LOCAL_RANK": rank, **dict.fromkeys(ONE_THREAD, str(script.threads)), **setting.environment}
        own["PARAMSERVER_SHARDS"] = str(script.shards)
        own["PYTHONPATH"] = os.pathsep.join(filter(None, [_STARTUP, os.environ.get("PYTHONPATH")]))
        folder, file = self._folder, self._job.task.use
        if (
            not (setting.options.access.is_restricted or script.module)
            and folder == setting.options.access.base != Path.cwd()
        ):
            # The user's own copy runs where the command was given, as with `python ../train.py`.
            folder, file = Path.cwd(), str(folder / file)
        target = ("-m", script.module) if script.module else ("--", file)
        popen_options = self._popen_options({"PYTHONHASHSEED": "0"} | child_environment(own), folder)
        return start_command([sys.executable, *target, *script.arguments], **popen_options)

    def report(self, main: str, shows_end: bool) -> pb.ProcessReport:
        """Describe the process; without `shows_end`, as if it were still running."""
        report = pb.ProcessReport(name=self.id, is_main=self.id == main)
        if shows_end and self.ended_at < math.inf:
            report.exit_status = self.process.returncode
        if report.exit_status:
            start = self._tail.find(_TRACEBACK)
            text = self._tail[start:] if start >= 0 else b"\n".join(self._tail.splitlines()[-_TAIL_LINES:])
            report.error = text.decode(errors="replace").rstrip()
            report.error += why_missing(self._folder, report.error) if self._job.project else ""
        return report

    def _take_stdout(self, data: bytes) -> None:
        self._setting.reports.add(self._job_id, self.id, STDOUT, data)

    def _take_lines(self, lines: list[bytes]) -> None:
        add = partial(self._setting.reports.add, self._job_id, self.id)
        add(STDERR, text := b"".join(line for line in lines if not line.startswith(_PREFIX)))
        self._tail = (self._tail + text)[-_TAIL_BYTES:]
        for line in (line for line in lines if line.startswith(_PREFIX)):
            add(NOTICE, line.removeprefix(_PREFIX).rstrip())


class Script:
    """Runs the script of one job, from the download of its project until its last process has ended.

    Args:
        is_trusted: the job comes from the program in which the worker runs, not from the server.
    """

    def __init__(self, setting: Setting, job_id: str, attempt: float, job: Job, is_trusted: bool) -> None:
        assert job.script is not None
        self._setting, self.job_id, self.attempt, self._job = setting, job_id, attempt, job
        self._supervisor = Supervisor(restarts=setting.options.restarts, report=partial(setting.notify, job_id))
        self._places: list[ScriptProcess] = []
        self._main, self._further, self._refusal = "", 0, ""
        count = (
            script_processes(setting.options.processes, visible_gpus() > 0)
            if setting.options.is_automatic
            else setting.options.processes
        )
        self._planned = 0 if job.script.is_running else count
        #: When the processes are killed; infinite until they were asked to end.
        self._deadline = math.inf
        #: Where the processes run; None if none may start.
        self._folder: Path | None = None
        #: The download of the project, and the upload of the main process's files or the removal of the folder.
        self._opening: Future[Path] | None = None
        self._closing: Future[str] | None = None
        self._is_closed = False
        options = setting.options
        if options.site or options.shards:
            self._refusal = "a worker with --site or --shards runs no scripts: start another one without this option"
        elif job.script.is_running:
            return
        elif options.accepts_code and job.project:
            self._opening = self._transfer(
                partial(open_project, setting.options.server, job_id, job, setting.options.access.base)
            )
        else:
            self._refusal = "" if is_trusted else why_refused(job, setting.options.access)
            self._folder = None if self._refusal else setting.options.access.base
        setting.log(f"job {job_id}: {self._refusal or job.task.use}")

    @property
    def is_ending(self) -> bool:
        """Whether `end` was called."""
        return self._deadline < math.inf

    def report(self) -> pb.ReportRequest:
        """Describe the processes. One that the worker has ended is left out: its status says nothing of the job."""
        places = [each for each in self._places if each.alive or not self.is_ending]
        processes = [each.report(self._main, self._shows_end(each)) for each in places]
        return pb.ReportRequest(
            job_id=self.job_id, attempt=self.attempt, processes=processes, refusal=self._refusal, planned=self._planned
        )

    def _shows_end(self, place: ScriptProcess) -> bool:
        """Hide an end until the files are returned, or it is certain that the process is not the main one."""
        if self._opening is None or (place.process.returncode or 0) < 0:
            return True
        return self._is_closed if place.id == self._main else place.ended_at < self._setting.reports.answered_at

    def follow(self, response: pb.ReportResponse) -> None:
        """Act on an answer that names this job as the running one."""
        is_new = response.attempt != self.attempt
        if self.is_ending:
            return
        if self._closing is not None or self._refusal:
            if is_new or any(each.id in response.restart for each in self._places):
                # The worker begins again with a new `Script`.
                self.end()
            return
        self.attempt, self._main, self._further = response.attempt, response.main, response.further
        for place in self._places:
            reason, has_ended = response.restart.get(place.id, ""), place.ended_at < math.inf
            if has_ended and (reason or is_new):
                self._setting.notify(self.job_id, reason)
                self._supervisor.forget(place)
                with self._starting():
                    place.start_again()
                if self.is_ending:
                    return
            elif reason:
                place.kill(f"process {place.id}: {reason}")

    def end(self) -> None:
        """Ask the processes to end."""
        if not self.is_ending:
            self._deadline = time.monotonic() + GRACE_S
            for place in self._places:
                place.process.terminate()

    def tend(self) -> bool:
        """Start and restart processes. Return False once they have all ended after `end`."""
        if self._closing is not None and self._closing.done() and not self._is_closed:
            self._note_closed(self._closing)
        if self._opening is not None and self._opening.done() and self._folder is None:
            if error := self._opening.exception():
                self._refusal = str(error)
            else:
                self._folder = self._opening.result()
        if self.is_ending:
            return self._wind_down()
        if self._folder is not None and self._closing is None and not self._refusal:
            with self._starting():
                self._keep_running(self._folder)
        return True

    @contextmanager
    def _starting(self) -> Iterator[None]:
        """Keep the worker alive if the system refuses to start a process, for example for very long arguments."""
        try:
            yield
        except (OSError, ValueError) as error:
            if self._places:
                # The worker begins again with a new `Script`, instead of leaving the others unsupervised.
                self._setting.notify(self.job_id, f"a process cannot be started: {error}")
                self.end()
            else:
                self._refusal = f"the script cannot be started: {error}"

    def _keep_running(self, folder: Path) -> None:
        setting = self._setting
        for number in range(len(self._places), min(setting.options.processes, self._planned + self._further)):
            self._places.append(ScriptProcess(setting, self.job_id, self._job, folder, number))
            setting.reports.hurry()
        for place in self._places:
            if place.ended_at == math.inf and (status := place.collect()) is not None:
                if status == START_AGAIN:
                    place.start_again()
                elif status >= 0 or not self._supervisor.keep_running(place):
                    place.ended_at = time.monotonic()
                if place.alive or place.ended_at < math.inf:
                    setting.reports.hurry()
            if place.id == self._main and place.ended_at < math.inf and place.process.returncode >= 0:
                self._close(returns=True)

    def _close(self, returns: bool) -> None:
        if self._opening is not None and self._folder is not None and self._closing is None:
            was_main = any(each.id == self._main for each in self._places)
            arguments = self._setting.options.server, self.job_id, self._folder, was_main, returns
            self._closing = self._transfer(partial(close_project, *arguments))

    def _transfer(self, function: Callable[[], T]) -> Future[T]:
        """Call a function in the background, and again for as long as the server is away."""

        def retry() -> T:
            while not self.is_ending:
                with suppress(Unreachable):
                    return function()
                time.sleep(_RETRY_S)
            return function()

        return in_background(retry)

    def _note_closed(self, closing: Future[str]) -> None:
        error, self._is_closed = closing.exception(), True
        where = f"the files of the job are on worker {self._setting.options.name} in {self._folder}"
        self._setting.notify(self.job_id, f"{where}: {error}" if error else closing.result())
        self._setting.reports.hurry()

    def _wind_down(self) -> bool:
        is_late = time.monotonic() >= self._deadline
        for place in self._places if is_late else ():
            place.kill()
        if None in [place.collect() for place in self._places]:
            return True
        self._close(returns=False)
        return self._closing is not None and not self._is_closed and time.monotonic() < self._deadline + GRACE_S
