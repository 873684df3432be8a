"""Runs a Python module as a process that cannot outlive its parent, and restarts it if it dies."""

from __future__ import annotations

import logging
import os
import subprocess
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from paramserver.system.linux.malloc import WITHOUT_GAPS
from paramserver.system.processes import start_module
from paramserver.wire.security.keys import RUN_VARIABLE

#: Lines of a log that an error message quotes.
_TAIL_LINES = 15

#: One BLAS thread per process: processes share the cores, and results do not depend on the number of cores.
ONE_THREAD = dict.fromkeys(
    ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS", "VECLIB_MAXIMUM_THREADS"), "1"
)

#: Makes small gRPC messages faster. A gRPC version without this switch logs a warning.
_GRPC = {"GRPC_EXPERIMENTS": "-event_engine_client"}

log = logging.getLogger(__name__)

#: Default limit for the restarts of one process.
MAX_RESTARTS = 5

FIRST_PAUSE_S = 0.1
LONGEST_PAUSE_S = 1.0


def child_environment(added: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a new process."""
    return {**WITHOUT_GAPS, **os.environ, **ONE_THREAD, **added, "PYTHONUNBUFFERED": "1"}


class LocalProcess:
    """A process that runs a Python module, with its output in `LOGS/NAME.log`.

    The process has its own session, so Ctrl-C in the terminal reaches only the parent. It is killed when the thread
    that started it ends. With `key`, it connects with this key instead of the user's, see `RUN_VARIABLE`.
    `environment` is added to that of this process.
    """

    def __init__(
        self, name: str, logs: Path, module: str, *arguments: str, key: str = "", environment: Mapping[str, str] = {}
    ) -> None:
        self.name = name
        # The log is read as UTF-8, whatever the encoding of the system is.
        environment = {**environment, "PYTHONIOENCODING": "utf-8:backslashreplace"}
        self._environment = {**environment, RUN_VARIABLE: key} if key else environment
        self._module = module
        #: Command line of the next start.
        self.arguments = arguments
        self._log = logs / f"{name}.log"
        self.process = self._start()

    @property
    def alive(self) -> bool:
        """Whether the process is running."""
        return self.process.poll() is None

    def start_again(self) -> None:
        """Start the process again after it has died. The log continues."""
        self.process = self._start()

    def exit_reason(self) -> str:
        """Return in one line how the process ended."""
        code = self.process.returncode
        return f"{self.name} " + (f"was killed by signal {-code}" if code < 0 else f"ended with exit status {code}")

    def exit_report(self) -> str:
        """Return how the process ended, and the end of its log."""
        tail = self._log.read_text(encoding="utf-8", errors="replace").splitlines()[-_TAIL_LINES:]
        return "\n".join([f"{self.exit_reason()}; the end of {self._log}:", *(f"  {line}" for line in tail)])

    def _rank(self) -> dict[str, str]:
        """Return the environment variable that a worker uses to choose one of several GPUs."""
        kind, _, number = self.name.partition("-")
        return {"LOCAL_RANK": number} if kind == "worker" else {}

    def _start(self) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log:
            return start_module(
                self._module,
                *self.arguments,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=_GRPC | child_environment({**self._rank(), **self._environment}),
            )


class Supervisor:
    """Restarts local processes, and reports each restart as a warning and in a file.

    Args:
        log: the file, in an existing directory.
        restarts: maximum number of restarts of each process.
    """

    def __init__(self, log: Path, restarts: int = MAX_RESTARTS) -> None:
        self._log = log
        self._restarts = restarts
        #: Restarts so far, by the name of the process.
        self._counts = Counter[str]()
        #: Time of the next restart of each dead process.
        self._due: dict[str, float] = {}

    def keep_running(self, member: LocalProcess) -> bool:
        """Restart the process if it is dead and its pause is over. Return False if it has died too often."""
        if member.alive:
            return True
        name, count, now = member.name, self._counts[member.name], time.monotonic()
        if count >= self._restarts:
            return False
        if name not in self._due:
            self._due[name] = now + min(FIRST_PAUSE_S * 2 ** min(count, 16), LONGEST_PAUSE_S)
            message = f"{member.exit_reason()}; it will be restarted ({count + 1} of {self._restarts})"
            log.warning("%s", message)
            # The process is restarted even if the disk is full.
            with suppress(OSError), self._log.open("a", encoding="utf-8") as file:
                file.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {message}\n{member.exit_report()}\n")
        if now >= self._due[name]:
            del self._due[name]
            self._counts[name] += 1
            member.start_again()
        return True
