"""The processes of one command on this machine."""

from __future__ import annotations

import logging
import os
import selectors
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from paramserver.launch.local.cluster import GRACE_S
from paramserver.launch.script.notes import Note, Notes
from paramserver.launch.script.output import STDERR, STDOUT, Output
from paramserver.system.processes import end_family, pipe_selector, start_command
from paramserver.system.supervisor import child_environment
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.errors import ScriptFailed

log = logging.getLogger(__name__)

#: Enough to empty a pipe with one read.
_READ_BYTES = 1 << 20

#: After a process has failed, the shown one gets this time to finish printing the same error.
_SAME_ERROR_S = 1.0


class Copies:
    """Processes of a command. One that a signal has killed is started again, and one that fails ends all of them.

    Use it from one thread: the processes are killed when that thread ends.

    Args:
        logs: the directory for `process-NUMBER.log`.
        environment: is added to that of this process.
        restarts: maximum number of restarts of each process.
        show: see `Output`.
    """

    def __init__(
        self,
        command: Sequence[str],
        logs: Path,
        environment: Mapping[str, str],
        restarts: int,
        show: Callable[[int, bytes], None],
    ) -> None:
        self._command, self._logs, self._environment, self._restarts = command, logs, environment, restarts
        self._temporary = TemporaryFolder()
        self._notes, self._output = Notes(self._temporary.path / "notes"), Output(show)
        self._pipes = pipe_selector()
        #: By their numbers.
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self._deaths = Counter[int]()
        self._has_one_finished = False

    def start(self, number: int) -> None:
        """Start a process. Its number is also its `LOCAL_RANK`."""
        own = {**self._environment, **self._notes.environment(number), "LOCAL_RANK": str(number)}
        self.running[number] = process = start_command(
            self._command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=child_environment(own),
        )
        for stream, pipe in ((STDOUT, process.stdout), (STDERR, process.stderr)):
            assert pipe is not None
            self._pipes.register(pipe, selectors.EVENT_READ, (number, stream))
        self._output.started(number)

    def check(self, wait_s: float) -> list[Note]:
        """Show new output, for which this waits a moment, and restart killed processes. Return the new notes.

        Raises:
            ScriptFailed: if a process has failed, or all were killed too often.
        """
        ended = {number: code for number, each in self.running.items() if (code := each.poll()) is not None}
        notes = self._read(0 if ended else wait_s)
        for number, code in ended.items():
            if code > 0:
                raise self._failure(number, code)
            self._remove(number)
            if code < 0:
                self._restart(number, -code)
            else:
                self._has_one_finished = True
        return notes

    def _read(self, wait_s: float) -> list[Note]:
        chunks: list[tuple[int, int, bytes]] = []
        for key, _ in self._pipes.select(wait_s):
            if data := os.read(key.fd, _READ_BYTES):
                number, stream = key.data
                chunks.append((number, stream, data))
                self._log(number, data)
            else:
                self._pipes.unregister(key.fileobj)
        # Notes are read after the output and taken before it, so that no line of a new main process is lost.
        notes, shown = self._notes.read(), self._output.shown
        for chunk in (each for each in chunks if each[0] == shown):
            self._output.take(*chunk)
        for number, note in notes:
            self._output.note(number, note)
            if note.text:
                self._log(number, f"{note.text}\n".encode())
        for chunk in (each for each in chunks if each[0] != shown):
            self._output.take(*chunk)
        return [note for _, note in notes]

    def _log_file(self, number: int) -> Path:
        return self._logs / f"process-{number}.log"

    def _log(self, number: int, data: bytes) -> None:
        # Training continues if the disk is full or lost.
        with suppress(OSError), self._log_file(number).open("ab") as file:
            file.write(data)

    def _restart(self, number: int, cause: int) -> None:
        self._deaths[number] += 1
        count, killed = self._deaths[number], f"process {number} was killed by signal {cause}"
        self._log(number, f"{killed}\n".encode())
        if count > self._restarts:
            killed += f", and has had all its {self._restarts} restarts. Is there enough memory?"
            if not self.running and not self._has_one_finished:
                raise self._report(number, killed, 128 + cause)
        self._output.killed(number)
        if count > self._restarts:
            log.warning("%s The others continue", killed)
        else:
            log.warning("%s; it is restarted (%d of %d)", killed, count, self._restarts)
            self.start(number)

    def _failure(self, number: int, code: int) -> ScriptFailed:
        shown, deadline = self._output.shown, time.monotonic() + _SAME_ERROR_S
        while shown in self.running and self.running[shown].poll() is None and time.monotonic() < deadline:
            self._read(0.01)
        self._read(0)
        return self._report(number, f"process {number} ended with exit status {code}.", code)

    def _report(self, number: int, what: str, status: int) -> ScriptFailed:
        error = self._output.unseen_error(number)
        return ScriptFailed(f"{what} Its log is {self._log_file(number)}" + (f"\n{error}" if error else ""), status)

    def _remove(self, number: int) -> None:
        process = self.running.pop(number)
        # The workers of its DataLoader would keep its connection to the server open.
        end_family(process, kills=True)
        for key in [key for key in self._pipes.get_map().values() if key.data[0] == number]:
            self._pipes.unregister(key.fileobj)
        # Closes the pipes, and waits.
        with process:
            pass

    def close(self) -> None:
        """End the processes with SIGTERM and, after `GRACE_S` seconds, with SIGKILL."""
        for process in self.running.values():
            end_family(process, kills=False)
        deadline = time.monotonic() + GRACE_S
        for number, process in list(self.running.items()):
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline - time.monotonic()))
            self._remove(number)
        self._pipes.close()
        self._notes.close()
        self._temporary.remove()
