"""Keeps a job process ready, see `worker.job_process`, and replaces it after each job."""

from __future__ import annotations

import json
import math
import os
import re
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import replace
from typing import Any

from paramserver.system.processes import start_module
from paramserver.system.supervisor import Supervisor
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ParamserverError
from paramserver.worker.supervision.pipes import START_AGAIN, STDERR, STDOUT, Piped
from paramserver.worker.supervision.setting import Setting

#: A process that has not ended this long after its job, or after SIGTERM, is killed.
GRACE_S = 2.0

#: The environment variable with the random prefix of notes. It keeps a model's output from being mistaken for one.
_WORD = "PARAMSERVER_NOTE"

#: Routine lines of the log, in both formats. They stay on the worker, because they may quote files, see `error_text`.
_OWN_LINE = re.compile(rb' (INFO|WARNING) paramserver\.|"level": "(info|warning)", "logger": "paramserver\.')


def note_line(note: dict[str, object]) -> bytes:
    """Return what a job process writes to stdout to tell its worker its `job`, or its `exit_status`."""
    return f"\0paramserver {os.environ[_WORD]} {json.dumps(note)}\n".encode()


class JobProcess(Piped):
    """The place of the job process."""

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._supervisor = Supervisor(
            restarts=setting.options.restarts, report=lambda text: setting.notify(self.job_id, text)
        )
        #: The job whose deaths the supervisor counts.
        self._counted = ""
        super().__init__(f"the job process of worker {setting.options.name}", setting.pipes)

    def _start(self) -> subprocess.Popen[bytes]:
        setting, self.attempt = self._setting, 0.0
        self._notes: dict[str, Any] = {}
        #: When the process is killed, because its job is over.
        self._deadline = math.inf
        options = replace(setting.options, is_supervised=True)
        word = os.urandom(8).hex()
        self._note = re.compile(rb"\0paramserver %b (\{.*\})\n" % word.encode())
        popen_options = self._popen_options(os.environ | setting.environment | {_WORD: word})
        return start_module("paramserver.worker.job_process", options.to_json(), **popen_options)

    @property
    def job_id(self) -> str:
        """The job of the process; empty while it waits for one."""
        return str(self._notes.get("job", ""))

    @property
    def is_overdue(self) -> bool:
        """Whether the process should have ended by now."""
        return time.monotonic() >= self._deadline

    def follow(self, request: pb.ReportRequest, response: pb.ReportResponse) -> None:
        """Act on the answer to a report."""
        if not self.job_id or request.job_id != self.job_id:
            return
        self.attempt = self.attempt or response.attempt
        if (response.job_id, response.attempt) != (self.job_id, self.attempt):
            self._deadline = min(self._deadline, time.monotonic() + GRACE_S)
        elif (reason := response.restart.get(self._setting.options.name)) and request.attempt:
            self.kill(reason)

    def tend(self, is_ending: bool) -> int | None:
        """Replace the process if it has ended. Return an exit status if the worker must end with it.

        Raises:
            ParamserverError: if the process has died too often.
        """
        if is_overdue := self.is_overdue:
            self.kill()
        if (status := self.collect()) is None:
            return None
        # With a job, any exit status may come from the user's code.
        is_deliberate = "exit_status" in self._notes or (status >= 0 and not self.job_id)
        # A signal can still kill a process that has finished its work and announced its status.
        status = int(self._notes.get("exit_status", status))
        if is_deliberate and status != START_AGAIN:
            return status
        if is_ending or (is_overdue and self._setting.options.once):
            return None
        if self.job_id and self.job_id != self._counted:
            self._counted = self.job_id
            self._supervisor.forget(self)
        if is_deliberate or is_overdue:
            self._supervisor.forget(self)
            self.start_again()
        elif not self._supervisor.keep_running(self) and "is_given_up" not in self._notes:
            self._notes["is_given_up"] = True
            text = f"{self.exit_reason()}, and has had all its {self._setting.options.restarts} restarts"
            if self._setting.options.once or not self.job_id:
                raise ParamserverError(text)
            self._setting.notify(self.job_id, f"{text}; this worker waits for the next job")
        return None

    def end(self) -> None:
        """Ask the process to end, and kill it if it does not."""
        self.process.terminate()
        self._deadline = min(self._deadline, time.monotonic() + GRACE_S)

    def _take_stdout(self, data: bytes) -> None:
        for note in self._note.findall(data):
            self._notes |= json.loads(note)
            self._setting.reports.hurry()
        data = self._note.sub(b"", data)
        self._pass_on(STDOUT, data, data)

    def _take_lines(self, lines: list[bytes]) -> None:
        self._pass_on(STDERR, b"".join(lines), b"".join(line for line in lines if not _OWN_LINE.search(line)))

    def _pass_on(self, stream: pb.Output.Stream, data: bytes, for_owner: bytes) -> None:
        setting = self._setting
        # The job continues if the log is on a full disk.
        with suppress(OSError, ValueError):
            (file := sys.stdout if stream == STDOUT else sys.stderr).buffer.write(data)
            file.flush()
        if self.job_id and not setting.options.site:
            setting.reports.add(self.job_id, setting.options.name, stream, for_owner)
