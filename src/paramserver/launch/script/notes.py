"""What a process of a script tells its launcher. Notes are lines of JSON in a file that all processes append to."""

from __future__ import annotations

import json
import logging
import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Literal, NamedTuple

#: `NUMBER:FILE`: the number of this process, and the file for its notes.
NOTES_VARIABLE = "PARAMSERVER_NOTES"


class Note(NamedTuple):
    """One event in a process."""

    #: With "role", the process has become the main one, or no longer is.
    kind: Literal["joined", "role", "left", "warning"]
    is_main: bool = False
    #: With "joined": the number of shards, and whether the process has loaded a state.
    shards: int = 0
    loads: bool = False
    text: str = ""


def send(note: Note) -> None:
    """Send a note, if a launcher has started this process."""
    number, _, file = os.environ.get(NOTES_VARIABLE, "").partition(":")
    if file:
        # Training continues if the disk is full. One unbuffered write keeps the line whole.
        with suppress(OSError), open(file, "ab", buffering=0) as notes:
            notes.write(json.dumps([int(number), *note]).encode() + b"\n")


@cache
def forward_warnings() -> None:
    """Send this package's warnings to the launcher, if there is one. It shows them for all processes."""
    if NOTES_VARIABLE in os.environ:
        logger = logging.getLogger("paramserver")
        logger.addHandler(_Forward(logging.WARNING))
        # A script with its own logging would show them a second time.
        logger.propagate = False


class _Forward(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        send(Note("warning", text=record.getMessage()))


class Notes:
    """The launcher's end of a file of notes."""

    def __init__(self, file: Path) -> None:
        self._path, self._file, self._rest = file, file.open("x+b", buffering=0), b""

    def environment(self, number: int) -> dict[str, str]:
        """Return the variable for the process with this number."""
        return {NOTES_VARIABLE: f"{number}:{self._path}"}

    def read(self) -> list[tuple[int, Note]]:
        """Return the new notes in order, each with the number of its process."""
        *lines, self._rest = (self._rest + self._file.readall()).split(b"\n")
        found = []
        for line in lines:
            # A full disk may have cut a line short.
            with suppress(ValueError):
                number, *fields = json.loads(line)
                found.append((number, Note(*fields)))
        return found

    def close(self) -> None:
        """Close the file."""
        self._file.close()
