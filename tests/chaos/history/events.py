"""The history of a run: a file to which all processes append what they do and see."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

#: Has the keys `kind` and `time`, and others that depend on the kind. All processes share the clock.
Event = dict[str, Any]


class History:
    """The file `history.jsonl` in the folder of a run."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / "history.jsonl"
        self._path.touch()
        self._events: list[Event] = []
        self._offset = 0

    def record(self, kind: str, **fields: Any) -> None:
        """Append an event with a single write, so that the lines of different processes do not mix."""
        line = json.dumps({"kind": kind, "time": time.monotonic(), **fields}, ensure_ascii=False) + "\n"
        with self._path.open("ab", buffering=0) as file:
            file.write(line.encode())

    def events(self) -> list[Event]:
        """Return all events so far."""
        with self._path.open("rb") as file:
            file.seek(self._offset)
            *lines, _unfinished = file.read().split(b"\n")
        self._offset += sum(len(line) + 1 for line in lines)
        # If a kill has interrupted a write, the next event follows on the same line.
        self._events += [json.loads(line[line.rindex(b'{"kind": ') :]) for line in lines]
        return self._events

    def find(self, kind: str, after: float = 0.0, **fields: Any) -> list[Event]:
        """Return the events of a kind that are later than `after` and have these fields."""
        matches = (each for each in self.events() if each["kind"] == kind and each["time"] > after)
        return [each for each in matches if fields.items() <= each.items()]
