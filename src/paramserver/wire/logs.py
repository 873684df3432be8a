"""Logging setup for this package's commands."""

from __future__ import annotations

import json
import logging
import math
import os
import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from types import TracebackType

from paramserver.wire.security.printable import printable

log = logging.getLogger(__name__)

#: Begins each line that this package adds to the output of a job or of a launched program.
NOTICE_PREFIX = "paramserver: "

#: A missing process causes a warning only after this many seconds, because processes start and end in any order.
OUTAGE_LOG_DELAY_S = 5.0

#: `warn_if_slow` explains a wait after this many seconds.
_SLOW_AFTER_S = 2.0

_TEXT_FORMAT = "%(asctime)s %(levelname)s %(name)s %(message)s"
#: Matches the level and the logger as `_TEXT_FORMAT` and `_Json` write them.
_ROUTINE_LINE = re.compile(rb' (INFO|WARNING) paramserver\.|"level": "(info|warning)", "logger": "paramserver\.')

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


class _Json(logging.Formatter):
    """Writes each record as one JSON object in ASCII, including its traceback and the fields of `event`."""

    def format(self, record: logging.LogRecord) -> str:
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        line = {"time": at, "level": record.levelname.lower(), "logger": record.name, "message": record.getMessage()}
        fields = getattr(record, "fields", None)
        if not isinstance(fields, dict):
            fields = {}
        for key, value in fields.items():
            # Write NaN and infinity as strings, since JSON cannot represent them.
            line.setdefault(key, str(value) if isinstance(value, float) and not math.isfinite(value) else value)
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str)


def log_to_stderr(log_format: str = "text") -> None:
    """Write the log of this process to stderr. Text from other processes cannot pretend to be a record."""
    handler = logging.StreamHandler(sys.stderr)
    is_json = log_format == "json"
    handler.setFormatter(_Json() if is_json else _OneLine(_TEXT_FORMAT))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    quiet_grpc()
    if is_json:
        _divert_to_log()


def is_routine_line(line: bytes) -> bool:
    """Return whether a line from `log_to_stderr` is a record of this package with the level INFO or WARNING."""
    return _ROUTINE_LINE.search(line) is not None


def log_format() -> str:
    """Return the format of this process's log, for the processes that it starts."""
    return "json" if any(isinstance(each.formatter, _Json) for each in logging.root.handlers) else "text"


def report_error(message: str) -> None:
    """Write the error with which a program ends."""
    if log_format() == "json":
        log.critical("%s", message)
    else:
        print(f"error: {message}", file=sys.stderr)


def _divert_to_log() -> None:
    """Log what Python would write to stderr directly, and silence gRPC's C library, which cannot be diverted."""

    def log_uncaught(error: BaseException | None, level: int = logging.ERROR) -> None:
        log.log(level, "uncaught %s: %s", type(error).__name__, error, exc_info=error)

    logging.captureWarnings(True)
    sys.excepthook = lambda _type, error, _traceback: log_uncaught(error, logging.CRITICAL)
    threading.excepthook = lambda failure: log_uncaught(failure.exc_value)
    sys.unraisablehook = lambda failure: log_uncaught(failure.exc_value)
    if os.environ["GRPC_VERBOSITY"] == "ERROR":
        os.environ["GRPC_VERBOSITY"] = "NONE"


def event(name: str, **fields: str | float) -> dict[str, object]:
    """Return the `extra` of a log record that says who did what. The JSON format writes these fields as keys."""
    return {"fields": {"event": name, **fields}}


def quiet_grpc() -> None:
    """Suppress gRPC's own log lines, such as one for every refused handshake. Programs call this, libraries do not."""
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")


def duration(seconds: float) -> str:
    """Return a duration for a message, such as `45 s` or `10 minutes`."""
    return f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:.0f} minutes"


@contextmanager
def warn_if_slow(log: logging.Logger, message: str) -> Iterator[None]:
    """Log a warning during the block if it takes long enough for the user to wonder."""
    timer = threading.Timer(_SLOW_AFTER_S, log.warning, ["%s", message])
    timer.daemon = True
    # Python starts no thread while it exits, as in an `atexit` function.
    with suppress(RuntimeError):
        timer.start()
    try:
        yield
    finally:
        timer.cancel()


def warn_once(log: logging.Logger, message: str) -> None:
    """Log a warning only once per process, since a hyperparameter search trains many times on the same data."""
    if message not in _logged:
        _logged.add(message)
        log.warning("%s", message)
