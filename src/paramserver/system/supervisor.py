"""Child processes that cannot outlive their parent, and the only code that restarts them if they die."""

from __future__ import annotations

import logging
import math
import os
import subprocess
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from paramserver.system.cores import LOCAL_RANK_VARIABLE
from paramserver.system.linux.malloc import NO_TCACHE_ENVIRONMENT
from paramserver.system.processes import RUN_VARIABLE, start_module

#: Lines of a log that an error message quotes.
_TAIL_LINES = 15

#: One BLAS thread per process: processes share the cores, and results do not depend on the number of cores.
ONE_THREAD = dict.fromkeys(
    ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS", "VECLIB_MAXIMUM_THREADS"), "1"
)

#: Lets several processes use one GPU. By default, JAX takes three quarters of its memory at once.
SHARED_GPU = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false"}

#: Makes small gRPC messages faster. A gRPC version without this switch logs a warning.
_GRPC_ENVIRONMENT = {"GRPC_EXPERIMENTS": "-event_engine_client"}

log = logging.getLogger(__name__)

#: Default limit for the restarts of one process.
MAX_RESTARTS = 20

#: A process that has run this long has its restart count reset, so that occasional pre-emptions never end a run.
STABLE_UPTIME_S = 600.0

INITIAL_BACKOFF_S = 0.1
MAX_BACKOFF_S = 0.5


def child_environment(added: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a new process."""
    return {**NO_TCACHE_ENVIRONMENT, **SHARED_GPU, **os.environ, **ONE_THREAD, **added, "PYTHONUNBUFFERED": "1"}


class Supervised(ABC):
    """A process that a `Supervisor` can restart. It first starts when this object is created."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.start_again()

    @property
    def alive(self) -> bool:
        """Whether the process is running."""
        return self.process.poll() is None

    def start_again(self) -> None:
        """Start a new process after the last one has ended."""
        self.process = self._start()
        self.started_at = time.monotonic()

    def exit_reason(self) -> str:
        """Return in one line how the process ended."""
        code = self.process.returncode
        return f"{self.name} " + (f"was killed by signal {-code}" if code < 0 else f"ended with exit status {code}")

    def exit_report(self) -> str:
        """Return all that is known about the end of the process."""
        return self.exit_reason()

    @abstractmethod
    def _start(self) -> subprocess.Popen[bytes]: ...


class LocalProcess(Supervised):
    """A process that runs a Python module, with its output in `LOGS/NAME.log`.

    The process has its own session, so Ctrl-C in the terminal reaches only the parent. It is killed when the thread
    that started it ends. With `key`, it connects with this key instead of the user's, see `RUN_VARIABLE`.
    `environment` is added to that of this process.
    """

    def __init__(
        self, name: str, logs: Path, module: str, *arguments: str, key: str = "", environment: Mapping[str, str] = {}
    ) -> None:
        # Make the child write UTF-8, because the log is read as UTF-8 regardless of the system's encoding.
        environment = {**environment, "PYTHONIOENCODING": "utf-8:backslashreplace"}
        self._environment = {**environment, RUN_VARIABLE: key} if key else environment
        self._module = module
        #: Command line of the next start.
        self.arguments = arguments
        self._log = logs / f"{name}.log"
        super().__init__(name)

    def exit_report(self) -> str:
        """Return how the process ended, and the end of its log."""
        tail = self._log.read_text(encoding="utf-8", errors="replace").splitlines()[-_TAIL_LINES:]
        return "\n".join([f"{self.exit_reason()}; the end of {self._log}:", *(f"  {line}" for line in tail)])

    def exit_error(self) -> str:
        """Return the error with which the process has ended its log, or else how it ended."""
        with suppress(OSError):
            last_line = self.exit_report().splitlines()[-1].strip()
            if self.process.returncode > 0 and last_line.startswith("error: "):
                return last_line.removeprefix("error: ")
        return self.exit_reason()

    def _rank(self) -> dict[str, str]:
        """Return the environment variable that a worker uses to choose one of several GPUs."""
        kind, _, number = self.name.partition("-")
        return {LOCAL_RANK_VARIABLE: number} if kind == "worker" else {}

    def _start(self) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log:
            return start_module(
                self._module,
                *self.arguments,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=_GRPC_ENVIRONMENT | child_environment({**self._rank(), **self._environment}),
            )


class Supervisor:
    """Restarts processes after a short pause, up to a limit, and reports each restart.

    Args:
        log: a file for the details, in an existing directory.
        restarts: maximum number of restarts of each process. The count begins again after `STABLE_UPTIME_S`.
        report: gets one line for each restart.
    """

    def __init__(
        self, log: Path | None = None, restarts: int = MAX_RESTARTS, report: Callable[[str], None] = log.warning
    ) -> None:
        self._log = log
        self._restarts = restarts
        self._report = report
        #: Restarts so far, by the name of the process.
        self._counts = Counter[str]()
        #: Time of the next restart of each dead process; infinite if it has died too often.
        self._due: dict[str, float] = {}

    def keep_running(self, child: Supervised) -> bool:
        """Restart the process if it is dead and its pause is over. Return False if it has died too often."""
        if child.alive:
            return True
        name = child.name
        now = time.monotonic()
        if name not in self._due:
            self._due[name] = now + self._count_death(child, now - child.started_at)
        if now >= self._due[name]:
            del self._due[name]
            child.start_again()
        return self._due.get(name) != math.inf

    def forget(self, child: Supervised) -> None:
        """Reset the restart count of a process."""
        del self._counts[child.name]
        self._due.pop(child.name, None)

    def _count_death(self, child: Supervised, uptime_s: float) -> float:
        """Report a death, and return the pause before the restart."""
        count = 0 if uptime_s >= STABLE_UPTIME_S else self._counts[child.name]
        if count >= self._restarts:
            return math.inf
        self._counts[child.name] = count + 1
        message = f"{child.exit_reason()}; it is restarted ({count + 1} of {self._restarts})"
        self._report(message)
        if self._log is not None:
            # Ignore write errors, so that the process is restarted even if the disk is full.
            with suppress(OSError), self._log.open("a", encoding="utf-8") as file:
                file.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {message}\n{child.exit_report()}\n")
        return min(INITIAL_BACKOFF_S * 2.0 ** min(count, 16), MAX_BACKOFF_S)
