"""The log of a program of this package."""

from __future__ import annotations

import logging
import os
import sys
from types import TracebackType

from paramserver.wire.security.printable import printable

#: What `warn_once` has logged.
_logged: set[str] = set()


class _OneLine(logging.Formatter):
    """Writes each record on a line of its own. Only the lines of a traceback follow, indented."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return printable(super().formatMessage(record))

    def formatException(
        self, ei: tuple[type[BaseException], BaseException, TracebackType | None] | tuple[None, None, None]
    ) -> str:
        return "\n".join(f"  {printable(line)}" for line in super().formatException(ei).split("\n"))


def log_to_stderr() -> None:
    """Write the log of this process to stderr. Text from other processes cannot pretend to be a record."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_OneLine("%(asctime)s %(levelname)s %(name)s %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    quiet_grpc()


def event(name: str, **fields: str | float) -> dict[str, object]:
    """Return the `extra` of a log record that says who did what. The JSON format writes these fields as keys."""
    return {"fields": {"event": name, **fields}}


def quiet_grpc() -> None:
    """Suppress gRPC's own log lines, such as one for every refused handshake. Programs call this, libraries do not."""
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")


def duration(seconds: float) -> str:
    """Return a duration for a message, such as `45 s` or `10 minutes`."""
    return f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:.0f} minutes"


def warn_once(log: logging.Logger, message: str) -> None:
    """Log a warning only once per process, since a hyperparameter search trains many times on the same data."""
    if message not in _logged:
        _logged.add(message)
        log.warning("%s", message)
