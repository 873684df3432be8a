"""Keeps a job process ready, see `worker.job_process`, and replaces it after each job."""

from __future__ import annotations

import json
import logging
import math
import os
import re
import selectors
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import replace
from typing import Any

from paramserver.system.processes import kill_process_group, start_module
from paramserver.system.supervisor import Supervisor
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.child_process import RESTART_EXIT_STATUS
from paramserver.wire.errors import ParamserverError
from paramserver.wire.logs import is_routine_line
from paramserver.worker.options import WorkerOptions
from paramserver.worker.supervision.pipes import NOTICE, STDERR, STDOUT, PipedProcess
from paramserver.worker.supervision.reports import Reports

log = logging.getLogger(__name__)

#: A process that has not ended this long after its job, or after SIGTERM, is killed.
SHUTDOWN_GRACE_S = 2.0

#: The environment variable with the random prefix of notes. It keeps a model's output from being mistaken for one.
_TOKEN_VARIABLE = "PARAMSERVER_NOTE"


def note_line(note: dict[str, object]) -> bytes:
    """Return what a job process writes to stdout to tell its worker its `job`, or its `exit_status`."""
    return f"\0paramserver {os.environ[_TOKEN_VARIABLE]} {json.dumps(note)}\n".encode()


class JobProcess(PipedProcess):
    """The worker's job process, across all its restarts."""

    def __init__(self, options: WorkerOptions, pipes: selectors.BaseSelector, reports: Reports) -> None:
        self._options = options
        self._reports = reports
        self._supervisor = Supervisor(restarts=options.restarts, report=self._notify)
        #: The job for which the supervisor is counting crashes.
        self._counted_job_id = ""
        super().__init__(f"the job process of worker {options.name}", pipes)

    def _start(self) -> subprocess.Popen[bytes]:
        #: The attempt of the job that the process has begun; 0 until the server has named it.
        self._attempt = 0.0
        #: Why the worker has killed the process; usually empty.
        self._kill_reason = ""
        self._notes: dict[str, Any] = {}
        #: When the process is killed, because its job is over.
        self._deadline = math.inf
        options = replace(self._options, is_supervised=True)
        token = os.urandom(8).hex()
        self._note_pattern = re.compile(rb"\0paramserver %b (\{.*\})\n" % token.encode())
        popen_options = self._popen_options(os.environ | {"PYTHONUNBUFFERED": "1", _TOKEN_VARIABLE: token})
        return start_module("paramserver.worker.job_process", options.to_json(), **popen_options)

    @property
    def job_id(self) -> str:
        """The job of the process; empty while it waits for one."""
        return str(self._notes.get("job", ""))

    @property
    def is_overdue(self) -> bool:
        """Whether the process should have ended by now."""
        return time.monotonic() >= self._deadline

    def on_response(self, response: pb.ReportResponse) -> None:
        """Act on the answer to a report about the job of the process."""
        # The first answer may still describe the process that this one has replaced.
        is_first = not self._attempt
        if is_first:
            self._attempt = response.attempt
        if (response.job_id, response.attempt) != (self.job_id, self._attempt):
            self._deadline = min(self._deadline, time.monotonic() + SHUTDOWN_GRACE_S)
        elif response.restart and not is_first:
            self._kill(response.restart)

    def supervise(self, is_ending: bool) -> int | None:
        """Replace the process if it has ended. Return an exit status if the worker must end with it.

        Raises:
            ParamserverError: if the process has died too often.
        """
        if is_overdue := self.is_overdue:
            self._kill()
        if (status := self.collect()) is None:
            return None
        # During a job, trust only an announced exit, because the user's code can exit with any status.
        is_deliberate = "exit_status" in self._notes or (status >= 0 and not self.job_id)
        # Prefer the announced status, because a signal can still kill a process after it has finished.
        status = int(self._notes.get("exit_status", status))
        if is_deliberate and status != RESTART_EXIT_STATUS:
            return status
        if is_ending or (is_overdue and self._options.once):
            return None
        if self.job_id and self.job_id != self._counted_job_id:
            self._counted_job_id = self.job_id
            self._supervisor.forget(self)
        if is_deliberate or is_overdue:
            self._supervisor.forget(self)
            self.start_again()
        elif not self._supervisor.keep_running(self) and "is_given_up" not in self._notes:
            self._notes["is_given_up"] = True
            text = f"{self.exit_reason()}, and has had all its {self._options.restarts} restarts"
            if self._options.once or not self.job_id:
                raise ParamserverError(text)
            self._notify(f"{text}; this worker waits for the next job")
        return None

    def end(self) -> None:
        """Ask the process to end, and kill it if it does not."""
        self.process.terminate()
        self._deadline = min(self._deadline, time.monotonic() + SHUTDOWN_GRACE_S)

    def exit_reason(self) -> str:
        """Return in one line how the process ended."""
        return self._kill_reason or super().exit_reason()

    def _kill(self, reason: str = "") -> None:
        """Kill the process and its group, even if it is stopped."""
        if self.alive:
            self._kill_reason = reason
            kill_process_group(self.process)
            # Discount the uptime, so that a process that keeps hanging uses up its restarts however long it ran.
            self.started_at = math.inf

    def _notify(self, text: str) -> None:
        """Tell the worker's operator and the owner of the job, if there is a job."""
        log.warning("%s", text)
        if self.job_id:
            self._reports.add(self.job_id, NOTICE, text.encode(errors="replace"))

    def _on_stdout(self, data: bytes) -> None:
        for note in self._note_pattern.findall(data):
            self._notes |= json.loads(note)
            self._reports.send_soon()
        data = self._note_pattern.sub(b"", data)
        self._forward(STDOUT, data, data)

    def _on_stderr_lines(self, lines: list[bytes]) -> None:
        # Routine lines of the log may quote files, so they are not sent to the job's owner.
        self._forward(STDERR, b"".join(lines), b"".join(line for line in lines if not is_routine_line(line)))

    def _forward(self, stream: pb.Output.Stream, data: bytes, for_owner: bytes) -> None:
        # Ignore write errors, so that a full log disk does not stop the job.
        with suppress(OSError, ValueError):
            file = sys.stdout if stream == STDOUT else sys.stderr
            file.buffer.write(data)
            file.flush()
        if self.job_id and not self._options.site:
            self._reports.add(self.job_id, stream, for_owner)
