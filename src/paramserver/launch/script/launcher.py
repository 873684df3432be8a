"""Runs several processes of a script against a server, which it can start too."""

from __future__ import annotations

import logging
import socket
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Self

from paramserver.client.connection.client import ENDED
from paramserver.client.progress.advice import idle_processes, idle_workers
from paramserver.client.progress.view import View
from paramserver.launch.ranks.roster import SILENT_S, wait_until
from paramserver.launch.script.copies import Copies
from paramserver.launch.script.notes import Note
from paramserver.launch.script.output import STDOUT
from paramserver.launch.script.presence import Presence, keep_open, status_of, stop_job
from paramserver.launch.script.run_server import RunServer
from paramserver.models.loading.user_code import check_may_start
from paramserver.system.new_files import make_private
from paramserver.system.signals import Terminated
from paramserver.system.supervisor import ONE_THREAD
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.errors import JobFailed, ParamserverError, RequestError
from paramserver.wire.logs import duration
from paramserver.wire.security.keys import RUN_VARIABLE, derive_key, ensure_signing_key, named_key, new_key
from paramserver.worker.options import new_name

log = logging.getLogger(__name__)

#: The address of the server for `join`. If it is set and empty, the loop runs alone.
SERVER_VARIABLE = "PARAMSERVER_SERVER"

#: Default limit for the restarts of one process.
RESTARTS = 20

#: With `is_automatic`, this many processes start at once. It is the default number of shards.
_AT_FIRST = 4

#: How long after its start the server stays for ranks that have not reported.
LATE_S = 120.0

#: A shorter wait for other machines is not reported.
_NOTABLE_S = 5.0

_POLL_S = 0.05


class Launcher:
    """A context manager that keeps processes of a command running, and their server. All of them end with the block.

    A process that a signal has killed is started again. If one fails, the others are ended, and `wait` raises. A thread
    does this work, so the caller may train too. Each process gets `PARAMSERVER_SERVER`, the key and `LOCAL_RANK`.

    Example:
        with Launcher([sys.executable, "train.py"], 4, Path("runs/train")) as launcher:
            launcher.wait()

    Args:
        processes: how many to start; may be 0.
        folder: the run directory, for the logs and the server's state; None: a temporary one.
        server: the address of a running server; empty: start one.
        listen: where the started server listens.
        key: the key of the run; empty: the user's key; None: a new one if a server is started.
        threads: of each process. The last bits of a result depend on this number, so it does not follow `processes`.
        first_number: the `LOCAL_RANK` of the first process.
        is_automatic: start no more processes than the run has shards.
        shows_output: whether the output of the main process goes to stdout and stderr.
        environment: more variables for the processes.
        restarts: maximum number of restarts of each process, and of the server.
        name: by which the server knows this launcher.

    Raises:
        RequestError: on entry, if the directory cannot be used.
        JobFailed: on entry, if the server does not start.
    """

    def __init__(
        self,
        command: Sequence[str],
        processes: int,
        folder: Path | None = None,
        *,
        server: str = "",
        listen: str = "127.0.0.1:0",
        key: str | None = None,
        threads: int = 1,
        first_number: int = 0,
        is_automatic: bool = False,
        shows_output: bool = True,
        environment: Mapping[str, str] = {},
        restarts: int = RESTARTS,
        name: str = "",
    ) -> None:
        check_may_start("Launcher()")
        self._command, self._folder, self._listen, self._restarts = command, folder, listen, restarts
        self._key = ("" if server else new_key()) if key is None else key
        self._numbers, self._is_automatic = range(first_number, first_number + processes), is_automatic
        self._show = _write if shows_output else lambda _stream, _data: None
        self._environment = dict.fromkeys(ONE_THREAD, str(threads)) | dict(environment)
        self._name, self._has_server = name or new_name(), not server
        #: Where this process reaches the server, with the right key, and where other machines do. Set on entry.
        self.address = self.advertised = server
        #: Whether one of the processes has called `join`, and whether one was the main process at the end.
        self.has_joined = self.had_main = False
        #: The names of all launchers and ranks that have reported to the server.
        self._reported: set[str] = set()
        self._said: set[str] = set()
        self._has_reported_idle = False
        self._started_at = time.monotonic()
        self._error: BaseException | None = None
        self._is_ready, self._are_done, self._is_closed = (threading.Event() for _ in range(3))
        #: The processes and the server belong to this thread.
        self._thread = threading.Thread(target=self._supervise, name="paramserver-launcher", daemon=True)
        self._stops_job = False
        #: A job that was stopped before this launcher began does not count.
        self._has_seen_no_stop, self._why_stopped = False, ""

    def __enter__(self) -> Self:
        if self._has_server:
            ensure_signing_key()
            if not self._key and named_key() is not None:
                # A named key cannot run a server. This key stays the same when the run is started again.
                self._key = derive_key(f"launch in {self._folder and self._folder.resolve()}")
        self._thread.start()
        try:
            self._is_ready.wait()
            self.check()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        # After SIGTERM or an error, the processes of other machines wait until the same command is started again.
        self._stops_job = isinstance(error, KeyboardInterrupt) and not isinstance(error, Terminated)
        self.close()

    def close(self) -> None:
        """End the processes and the server."""
        self._is_closed.set()
        self._thread.join()

    def check(self) -> None:
        """Check that nothing has failed.

        Raises:
            ScriptFailed: if a process has failed, or all were killed too often.
            JobFailed: if the server has died too often, or the job was stopped.
        """
        if self._error is not None:
            raise self._error

    def wait(self, expected: Collection[str] = ()) -> None:
        """Wait until the processes have finished. If the server is ours, also wait until nobody else needs it.

        Args:
            expected: the names of ranks that will come, unless they are more than `LATE_S` seconds late.

        Raises:
            ScriptFailed, JobFailed: as `check`.
        """
        self._are_done.wait()
        self.check()
        began, has_said = time.monotonic(), False
        while self._has_server and (awaited := self._awaited(expected)):
            if not has_said and time.monotonic() > began + _NOTABLE_S:
                has_said = True
                log.warning("the server stays until these have finished too: %s", ", ".join(awaited))
            time.sleep(2 * _POLL_S)
            self.check()
        if missing := sorted({*expected} - self._reported):
            log.warning("%s did not reach the server within %s", ", ".join(missing), duration(LATE_S))

    def _awaited(self, expected: Collection[str]) -> list[str]:
        """Return who still needs the server."""
        left_s, status = keep_open(self.address), status_of(self.address)
        if left_s is None or status is None:
            return ["the restart of the server"]
        self._reported |= left_s.keys()
        awaited = [name for name, seconds in left_s.items() if seconds and name != self._name]
        if time.monotonic() < self._started_at + LATE_S:
            awaited += sorted({*expected} - self._reported)
        if status.job_id and status.state not in ENDED:
            return awaited or [worker.name for worker in status.workers if worker.state != "failed"]
        return awaited

    def _supervise(self) -> None:
        try:
            with ExitStack() as stack:
                folder = (self._folder or stack.enter_context(TemporaryFolder())).absolute()
                check_server = self._start_server(folder, stack)
                stack.callback(Presence(self.address, self._name, SILENT_S, self._after_answer).close)
                try:
                    self._run_copies(folder / "logs", check_server)
                except ParamserverError as error:
                    # The caller may still be training with the server.
                    self._error = error
                self._are_done.set()
                while not self._is_closed.wait(4 * _POLL_S):
                    check_server()
                if self._has_server and self._stops_job:
                    self._stop_job()
        except BaseException as error:
            self._error = self._error or error
        finally:
            self._is_ready.set()
            self._are_done.set()

    def _stop_job(self) -> None:
        """Stop the job, and give the launchers of other machines time to notice it."""
        if stop_job(self.address, "Ctrl-C was pressed on the server's machine"):
            wait_until(lambda: not self._awaited(()), timeout_s=SILENT_S)

    def _start_server(self, folder: Path, stack: ExitStack) -> Callable[[], None]:
        """Start the server if there is none, and return the function that keeps it running."""
        if not self._has_server:
            try:
                make_private(folder / "logs")
            except OSError as error:
                raise RequestError(f"run directory {folder}: {error.strerror}") from None
            return lambda: None
        server = RunServer(folder, self._listen, self._key, self._restarts)
        stack.callback(server.close)
        self.address, self.advertised = server.address, server.advertised
        return server.check

    def _run_copies(self, logs: Path, check_server: Callable[[], None]) -> None:
        environment = self._environment | {SERVER_VARIABLE: self.address}
        if self._key:
            environment[RUN_VARIABLE] = self._key
        if not self._has_server:
            # Several machines may share the directory.
            logs = logs / socket.gethostname()
            with suppress(OSError):
                logs.mkdir(exist_ok=True)
        copies = Copies(self._command, logs, environment, self._restarts, self._show)
        try:
            for number in self._numbers[: _AT_FIRST if self._is_automatic else None]:
                copies.start(number)
            self._is_ready.set()
            while copies.running and not self._is_closed.is_set():
                for note in copies.check(_POLL_S):
                    self._take(note, copies)
                if self._why_stopped:
                    raise JobFailed(f"the job was stopped: {self._why_stopped}")
                check_server()
        finally:
            copies.close()

    def _take(self, note: Note, copies: Copies) -> None:
        self.had_main |= note.kind == "left" and note.is_main
        if note.kind == "warning":
            self._say(note.text)
        if note.kind != "joined" or self.has_joined:
            return
        self.has_joined = True
        if note.loads and note.is_main and self._has_server and self._folder is not None:
            self._say(f"the run continues from its saved state; to start from the beginning, delete {self._folder}")
        if self._is_automatic:
            for number in self._numbers[_AT_FIRST : note.shards]:
                copies.start(number)
        if self._is_automatic and len(self._numbers) > max(_AT_FIRST, note.shards):
            self.report_idle(
                f"this machine has room for {len(self._numbers)} processes, but a batch has only {note.shards} parts: "
                f"call join(…, shards={len(self._numbers)}), or give each process more --threads"
            )
        else:
            self.report_idle(idle_processes(self._numbers.stop, note.shards))

    def _after_answer(self, left_s: dict[str, float]) -> None:
        self._reported |= left_s.keys()
        if (status := status_of(self.address)) is None:
            return
        self.report_idle(idle_workers(View(status)))
        # A process would notice it only after its step, when the server may be gone.
        if status.state != "stopped":
            self._has_seen_no_stop = True
        elif self._has_seen_no_stop:
            self._why_stopped = status.reason

    def report_idle(self, advice: str) -> None:
        """Log advice about idle processes, unless it is empty or was given before."""
        if advice and not self._has_reported_idle:
            self._has_reported_idle = True
            log.warning("%s", advice)

    def _say(self, warning: str) -> None:
        if warning not in self._said:
            self._said.add(warning)
            log.warning("%s", warning)


def _write(stream: int, data: bytes) -> None:
    target = sys.stdout if stream == STDOUT else sys.stderr
    # Training continues if the reader has gone, as with `| head`.
    with suppress(OSError, ValueError):
        if hasattr(target, "buffer"):
            target.flush()
            target.buffer.write(data)
        else:
            target.write(data.decode(errors="replace"))
        target.flush()
