"""Describes errors without revealing the files of this machine.

A worker sends its errors to everyone who has the key. Inside `redact_errors`, data values and error messages from
other libraries go only to the log of this process. The errors of the job's own code may be exempt.
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from paramserver.models.loading.import_path import is_installed
from paramserver.wire.errors import ParamserverError

log = logging.getLogger(__name__)

#: The file name in tracebacks of code that cloudpickle has loaded.
_UNPICKLED_CODE_FILENAME = "<dynamic-code>"

_is_redacting = ContextVar("is_redacting", default=False)
_shows_code_errors = ContextVar("shows_code_errors", default=False)


@contextmanager
def redact_errors(is_on: bool = True, shows_code_errors: bool = False) -> Iterator[None]:
    """Redact file contents from the error messages that are built in this block, or in tasks that it starts."""
    token = _is_redacting.set(is_on)
    code_token = _shows_code_errors.set(shows_code_errors)
    try:
        yield
    finally:
        # The coroutine of an abandoned task is closed in another context, where there is nothing to reset.
        with suppress(ValueError):
            _is_redacting.reset(token)
            _shows_code_errors.reset(code_token)


def is_redacting() -> bool:
    """Return whether messages must leave out the content of files."""
    return _is_redacting.get()


def safe_repr(value: object) -> str:
    """Return the `repr` of a data value for an error message. When redacting, log it and return a placeholder."""
    if not is_redacting():
        return repr(value)
    log.warning("the next message is about the value %r", value)
    return "a value that is shown only in the worker's log"


def safe_error_text(error: BaseException) -> str:
    """Return an error's message, which may quote a file. When redacting, log it and return a placeholder."""
    if not is_redacting():
        return str(error)
    log.warning("the next message is about this error: %s", error)
    return "the worker's log says why"


def user_code_location(error: BaseException) -> str:
    """Return the line of the user's code that raised an error, such as " (model.py, line 7)", to append to a message.

    This is the innermost line outside installed libraries; empty if there is none. For a class that was sent from a
    script or notebook, it is " (method, line 7)".
    """
    frames = traceback.extract_tb(error.__traceback__)[1:]
    for frame in reversed(frames):
        if frame.filename == _UNPICKLED_CODE_FILENAME:
            return f" ({frame.name}, line {frame.lineno})"
        file = Path(frame.filename)
        # Compiled libraries name their sources by relative paths, such as pyarrow/_csv.pyx.
        if (file.is_absolute() or file.suffix == ".py") and not is_installed(file):
            return f" ({file.name}, line {frame.lineno})"
    return ""


def describe_error(error: BaseException) -> str:
    """Return type, text and line of an error in user code."""
    name = type(error).__name__
    line = user_code_location(error)
    if not is_redacting() or _shows_code_errors.get():
        return f"{name}: {error}{line}"
    log.warning("the next message is about this error: %s: %s%s", name, error, line)
    if isinstance(error, FileNotFoundError) and error.filename is not None:
        name = f"{name}: {error.filename}"
    return f"{name}{line}, which the worker's log explains"


def exception_to_log(error: BaseException) -> BaseException | None:
    """Return the exception whose traceback should be logged; None if paramserver's own message is enough."""
    if not isinstance(error, ParamserverError):
        return error
    cause: BaseException | None = error
    while isinstance(cause, ParamserverError):
        cause = cause.__cause__ or cause.__context__
    return cause if cause is not None and user_code_location(cause) else None


def format_exit(error: SystemExit) -> str:
    """Return the call that has ended the user's code, such as `exit(1)`."""
    return f"exit({error.code if error.code is None or isinstance(error.code, int) else safe_repr(error.code)})"
