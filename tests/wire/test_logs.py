"""In the JSON format, everything that a program writes to its log is one object per line."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest

from paramserver.wire.logs import is_routine_line

PROGRAM = """
import logging, threading, warnings
from paramserver.wire.logs import event, log_to_stderr

class Undeletable:
    def __del__(self):
        raise KeyError("in a destructor")

log_to_stderr("json")
logging.getLogger("x").info("%s", "two\\nlines \\u2028 \\udc80", extra=event("e", n=3, loss=float("nan"), level="mine"))
warnings.warn("a warning")
thread = threading.Thread(target=lambda: 1 / 0)
thread.start()
thread.join()
Undeletable()
raise ValueError("the end")
"""


def test_fields_warnings_and_uncaught_errors_are_json() -> None:
    began, environment = datetime.now(UTC), os.environ | {"TZ": "EST5"}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True)
    first, warning, *errors = (json.loads(line, parse_constant=pytest.fail) for line in done.stderr.splitlines())
    assert first["time"].endswith("Z")
    assert abs(datetime.fromisoformat(first.pop("time")) - began) < timedelta(hours=1)
    message = "two\nlines \u2028 \udc80"
    assert first == {"level": "info", "logger": "x", "message": message, "event": "e", "n": 3, "loss": "nan"}
    assert "a warning" in warning["message"]
    assert [(each["level"], each["traceback"].splitlines()[-1]) for each in errors] == [
        ("error", "ZeroDivisionError: division by zero"),
        ("error", "KeyError: 'in a destructor'"),
        ("critical", "ValueError: the end"),
    ]
    assert done.returncode == 1


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_routine_lines_are_recognised_in_both_formats(log_format: str) -> None:
    program = f"""
import logging
from paramserver.wire.logs import log_to_stderr
log_to_stderr({log_format!r})
for level in (logging.INFO, logging.WARNING, logging.ERROR):
    logging.getLogger("paramserver.worker").log(level, "text")
logging.getLogger("model").warning("text")
"""
    lines = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stderr.splitlines()
    assert [is_routine_line(line) for line in lines] == [True, True, False, False]
