"""Chooses the one process whose output the user sees. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.launch.script.notes import Note

STDOUT, STDERR = 1, 2

#: Limit for the bytes that are kept of each stream.
_KEPT_BYTES = 1 << 16

#: Lines of stderr that are shown of a process that has failed without a traceback.
_TAIL_LINES = 15

_TRACEBACK = b"Traceback (most recent call last)"


class Output:
    """Shows the output of the main process, or of the oldest one if the main process is on another machine.

    No process is the main one before it calls `join`, so the oldest is shown at first. If another one joins sooner, its
    output is shown from the line that the oldest has reached.

    Args:
        show: writes bytes to `STDOUT` or `STDERR`.
    """

    def __init__(self, show: Callable[[int, bytes], None]) -> None:
        self._write = show
        #: The number of the process that is shown; None if all were killed.
        self.shown: int | None = None
        #: The last bytes of both streams of each process that was not killed, the oldest process first.
        self._kept: dict[int, dict[int, bytes]] = {}
        #: The last bytes that were shown.
        self._seen = {STDOUT: b"", STDERR: b""}
        self._has_anyone_joined = False
        #: The shown process has left its loop. A later process that finds the run finished would repeat its lines.
        self._is_final = False

    def started(self, number: int) -> None:
        """Add a process."""
        self._kept[number] = {STDOUT: b"", STDERR: b""}
        if self.shown is None:
            self.shown = number

    def killed(self, number: int) -> None:
        """Remove a process that has not finished."""
        del self._kept[number]
        if number == self.shown:
            self.shown, self._is_final = next(iter(self._kept), None), False

    def take(self, number: int, stream: int, data: bytes) -> None:
        """Take what a process has written."""
        kept = self._kept[number]
        kept[stream] = (kept[stream] + data)[-_KEPT_BYTES:]
        if number == self.shown:
            self._show(stream, data)

    def note(self, number: int, note: Note) -> None:
        """Take a note, before any output that the process has written after it."""
        if note.kind == "warning" or number not in self._kept:
            return
        if not self._has_anyone_joined and number != self.shown:
            self.shown = number
            for stream, data in self._kept[number].items():
                self._show(stream, b"\n".join(data.split(b"\n")[self._seen[stream].count(b"\n") :]))
        self._has_anyone_joined = True
        if number == self.shown:
            self._is_final = note.kind == "left"
        elif note.is_main and not self._is_final:
            self.shown = number

    def unseen_error(self, number: int) -> str:
        """Return the traceback or the last lines of a process that has failed; empty if the user has seen them."""
        text = self._kept[number][STDERR].rstrip()
        lines = text.splitlines()
        if not lines or lines[-1] in self._seen[STDERR].splitlines():
            return ""
        start = text.find(_TRACEBACK)
        return (text[start:] if start >= 0 else b"\n".join(lines[-_TAIL_LINES:])).decode(errors="replace")

    def _show(self, stream: int, data: bytes) -> None:
        self._seen[stream] = (self._seen[stream] + data)[-_KEPT_BYTES:]
        self._write(stream, data)
