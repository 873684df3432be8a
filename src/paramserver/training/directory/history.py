"""Writes and reads `history.jsonl`, which has a point or a validation in each line."""

from __future__ import annotations

import json
import logging
import math
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from paramserver.client.connection.updates import Point, Validation
from paramserver.training.directory.files import HISTORY_FILE

log = logging.getLogger(__name__)

#: The end of the file that `last_step` reads. It holds many lines.
_TAIL_BYTES = 1 << 16


class HistoryFile:
    """The history of a run. A full disk does not end the training."""

    def __init__(self, file: Path) -> None:
        self._file = file
        #: Lines that could not be written yet.
        self.unwritten = ""

    def clear(self) -> None:
        """Empty the file."""
        with suppress(OSError):
            self._file.unlink(missing_ok=True)
        self.create()
        self.unwritten = ""

    def create(self) -> None:
        """Create the file. Its existence shows that a server has the job; see `RunDirectory.was_submitted`."""
        with suppress(OSError):
            self._file.touch()

    def last_step(self) -> int:
        """Return the step of the last complete line; 0 if there is none."""
        with suppress(OSError, ValueError, LookupError, TypeError, RecursionError), self._file.open("rb") as file:
            file.seek(max(0, self._file.stat().st_size - _TAIL_BYTES))
            return int(json.loads(file.read().split(b"\n")[-2])["step"])
        return 0

    def append(self, points: Iterable[Point], validations: Iterable[Validation] = ()) -> None:
        """Append these entries, and those that earlier calls could not write."""
        entries: list[Point | Validation] = [*points, *validations]
        entries.sort(key=lambda entry: entry.step)
        lines = self.unwritten + "".join(json.dumps(_record(entry)) + "\n" for entry in entries)
        if not lines:
            return
        file = self._file
        size = file.stat().st_size if file.exists() else 0
        try:
            with file.open("a", encoding="utf-8") as opened:
                opened.write(lines)
        except OSError as error:
            # Remove a partial line.
            with suppress(OSError):
                os.truncate(file, size)
            if not self.unwritten:
                log.warning("%s: %s; training continues, and the history will be written later", file, error.strerror)
            self.unwritten = lines
        else:
            self.unwritten = ""


def _record(entry: Point | Validation) -> dict[str, Any]:
    if isinstance(entry, Validation):
        return entry.record()
    return entry._asdict() | {"loss": None if math.isnan(entry.loss) else entry.loss}


def read_history(run: Path) -> tuple[list[Point], list[Validation]]:
    """Return the points and the validations of a run.

    Raises:
        OSError, ValueError, KeyError, TypeError, RecursionError: if the file is missing or damaged.
    """
    points = []
    validations = []
    for entry in map(json.loads, (run / HISTORY_FILE).read_text(encoding="utf-8").splitlines()):
        if "validation" in entry:
            validations.append(as_validation(entry))
        else:
            points.append(Point(**entry | {"loss": math.nan if entry["loss"] is None else entry["loss"]}))
    return points, validations


def as_validation(record: Mapping[str, Any]) -> Validation:
    """Rebuild a validation from the output of `Validation.record`."""
    scores = {name: math.nan if value is None else value for name, value in record["validation"].items()}
    return Validation(record["step"], record["version"], record["seconds"], record["epoch"], scores.pop("loss"), scores)
