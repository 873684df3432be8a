"""Each picture of `paramserver demo` shows what its heading says, in a terminal of 80 columns and in a pipe."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
import termios
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import pytest

from tests.support.processes.cluster import subprocess_env

DEMO = [sys.executable, "-m", "paramserver.cli", "demo"]


class Worker(NamedTuple):
    shards: str
    pushes: int
    now: str


def environment(encoding: str) -> dict[str, str]:
    inherited = {
        name: value for name, value in subprocess_env().items() if name not in ("COLUMNS", "LINES", "FORCE_COLOR")
    }
    return inherited | {"TERM": "xterm", "PYTHONIOENCODING": encoding}


def in_pipe() -> str:
    # The pictures have characters that not every encoding has.
    return subprocess.check_output(
        DEMO, env=environment("ascii"), stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT, encoding="ascii"
    )


def in_terminal() -> str:
    """Return what stays on the screen."""
    reader, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, 80))
    output = b""
    with subprocess.Popen(DEMO, env=environment("utf-8"), stdin=terminal, stdout=terminal, stderr=terminal) as demo:
        os.close(terminal)
        # Reading fails once the last process has closed the terminal.
        with open(reader, "rb", buffering=0) as file, suppress(OSError):
            while data := file.read(65536):
                output += data
    assert demo.returncode == 0, output
    lines = [""]
    for piece in re.split(r"(\x1b\[[\d;?]*[A-Za-z]|\n)", output.decode().replace("\r", "")):
        if piece == "\n":
            lines.append("")
        elif piece == "\x1b[2K":  # erase the line
            lines[-1] = ""
        elif piece == "\x1b[1A":  # go up
            lines.pop()
        elif not piece.startswith("\x1b"):
            lines[-1] += piece
    return "\n".join(lines)


def workers_in(picture: str) -> list[Worker]:
    """Return the rows of the table in the order of the workers' numbers."""
    rows = sorted(re.split(r"  +", line) for line in picture.splitlines() if re.match(r"worker-\d  ", line))
    assert [row[0] for row in rows] == [f"worker-{number}" for number in range(4)], picture
    return [Worker(row[1], int(row[2]), row[4]) for row in rows]


@pytest.mark.ci
@pytest.mark.parametrize("run", [in_terminal, in_pipe])
def test_each_picture_shows_what_its_heading_says(run: Callable[[], str]) -> None:
    screen = run()
    print(screen)
    assert max(map(len, screen.splitlines())) <= 80
    assert not re.findall("refused|superseded|warning|scoring|…", screen)
    _, sync, ssp, without_waiting, crash = re.split(r"^\d\. ", screen, flags=re.MULTILINE)

    for picture, mode, lead in ((sync, "sync", 1), (ssp, "ssp", 3)):
        assert picture.startswith(f"Mode {mode}")
        *fast, slow = workers_in(picture)
        assert slow.now.startswith("computes step")
        assert [(each.now, each.pushes - slow.pushes) for each in fast] == [("waits for worker-3", lead)] * 3

    assert without_waiting.startswith("Mode async")
    *fast, slow = workers_in(without_waiting)
    assert all(each.now.startswith("computes step") for each in (*fast, slow))
    assert min(each.pushes for each in fast) > slow.pushes + 3

    speeds = [float(number) for number in re.findall(r"([\d.]+) per second", screen)]
    assert speeds[0] < speeds[1] < speeds[2]
    waited = dict(re.findall(r"^ (\w+) .* (\d+)% of the time", screen, re.MULTILINE))
    assert int(waited["async"]) < int(waited["ssp"]) < int(waited["sync"])

    survivors = workers_in(crash)
    assert survivors.pop(2).now.startswith("died")
    assert sorted(re.findall(r"\d", "".join(each.shards for each in survivors))) == [*"0123"]
    differences = [float(number) for number in re.findall(r"^(?:slope|intercept) .* (\S+)$", crash, re.MULTILINE)]
    assert differences == pytest.approx([0, 0], abs=1e-9)
