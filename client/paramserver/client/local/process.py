"""Runs a Python module as a process that cannot outlive its parent."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from paramserver.wire import parent_death
from paramserver.wire.security import KEY_VARIABLE

#: Lines of a log that an error message quotes.
_TAIL_LINES = 15

#: One BLAS thread per process: processes share the cores, and results do not depend on the number of cores.
ONE_THREAD = dict.fromkeys(
    ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS", "VECLIB_MAXIMUM_THREADS"), "1"
)

#: Cuts the time of a round by a tenth if messages are small. A gRPC version without these switches logs a warning.
_GRPC = {"GRPC_EXPERIMENTS": "-event_engine_client,-event_engine_listener"}


class LocalProcess:
    """A process that runs a Python module, with its output in `LOGS/NAME.log`.

    The process has its own session, so Ctrl-C in the terminal reaches only the parent. It is killed when the thread
    that started it ends. With `key`, it uses this key instead of the user's.
    """

    def __init__(self, name: str, logs: Path, module: str, *arguments: str, key: str = "") -> None:
        self.name = name
        self._key = {KEY_VARIABLE: key} if key else {}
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
            return subprocess.Popen(
                [sys.executable, "-P", str(parent_death.__file__), str(os.getpid()), self._module, *self.arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env={**_GRPC, **os.environ, **ONE_THREAD, **self._rank(), **self._key, "PYTHONUNBUFFERED": "1"},
                start_new_session=True,
            )
