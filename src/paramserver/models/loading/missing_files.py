"""Adds to an error about a missing file which machine of a remote job needs the file."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager

from paramserver.wire.errors import DataError, RequestError

#: Errors are recognised by their text, because they may come from the user's code or from another process.
_MISSING = re.compile(r"no such (\w+ )?file|FileNotFoundError|no module |ModuleNotFoundError", re.IGNORECASE)


def is_about_missing_file(error: Exception) -> bool:
    """Return whether an error says that a data file, a code file or a module does not exist."""
    return bool(_MISSING.search(str(error)))


@contextmanager
def needed_by_client() -> Iterator[None]:
    """Explain why the client of a server needs the test data or the code that the block does not find."""
    try:
        yield
    except RequestError as error:
        if is_about_missing_file(error):
            client = f"this machine ({socket.gethostname()})"
            if isinstance(error, DataError):
                advice = (
                    f"Test data is scored on {client}, not on the workers. Copy it here, or name it as `validation`, "
                    "which the workers score"
                )
            else:
                advice = f"The job's code is also needed on {client}, which builds the result. Copy or install it here"
            error.args = (f"{error}\n{advice}",)
        raise
