"""What the processes of jobs have printed.

The newest output of each job is in memory, and as far as the disk allows in `output/DIGEST.jsonl` of the state
directory, with one line for each piece. Nothing here fails if the disk does.
"""

from __future__ import annotations

import hashlib
import heapq
import json
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from paramserver.server.storage.job_records import JobRecord
from paramserver.server.storage.state_directory import KEPT_JOBS, StateDirectory
from paramserver.v1 import paramserver_pb2 as pb

#: Limit for the output of a job that is shown, and again for the rest.
KEPT_BYTES = 1 << 21

#: An answer ends with the piece that reaches this size.
_ANSWER_BYTES = 1 << 19


class _Piece(NamedTuple):
    number: int
    process: str
    stream: pb.Output.Stream
    #: The bytes as Latin-1.
    data: str
    is_shown: bool = True
    #: Who has reported it, and under which number.
    worker: str = ""
    reported: int = 0

    @property
    def size(self) -> int:
        """An estimate of the memory that the piece takes."""
        return len(self.data) + 256


class JobOutput:
    """The output of one job. Belongs to the event loop."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        #: By `is_shown`, so that other processes cannot push out the lines of the main one.
        self._pieces = {True: deque[_Piece](), False: deque[_Piece]()}
        self._sizes = {True: 0, False: 0}
        #: The size of all pieces in the file.
        self._written = 0
        #: The last number that each worker has reported.
        self._reported: dict[str, int] = {}
        #: The notices of processes so far, with their attempts.
        self._notices: set[tuple[float, bytes]] = set()
        self.newest = 0
        with suppress(OSError):
            for line in () if file is None else file.read_bytes().splitlines():
                # A crash or a full disk leaves half a line.
                with suppress(ValueError, TypeError):
                    self._keep(_Piece(*json.loads(line)))

    def take(self, report: pb.ReportRequest, shows: Callable[[str], bool]) -> None:
        """Add the pieces of a report that are new. If several processes have the same notice, it is kept once."""
        for each in report.output:
            if each.number <= self._reported.get(report.worker, 0):
                continue
            if (is_notice := each.stream == pb.Output.STREAM_NOTICE) and each.process:
                if (notice := (report.attempt, hashlib.sha256(each.data).digest())) in self._notices:
                    continue
                self._notices.add(notice)
            self.add(each, is_notice or shows(each.process), report.worker)

    def add(self, output: pb.Output, is_shown: bool = True, worker: str = "") -> None:
        """Add a piece under the next number."""
        # With the clock, numbers increase after a restart even if the file is lost.
        number, data = max(self.newest + 1, time.time_ns() // 1000), output.data.decode("latin-1")
        self._keep(piece := _Piece(number, output.process, output.stream, data, is_shown, worker, output.number))
        if self._file is None:
            return
        pieces, mode = [piece], "a"
        if self._written > 4 * KEPT_BYTES:
            pieces, mode, self._written = [*heapq.merge(*self._pieces.values())], "w", sum(self._sizes.values())
        with suppress(OSError):
            self._file.parent.mkdir(mode=0o700, exist_ok=True)
            with self._file.open(mode, encoding="ascii") as file:
                file.writelines(f"\n{json.dumps(each)}" for each in pieces)

    def _keep(self, piece: _Piece) -> None:
        self.newest, self._reported[piece.worker] = piece.number, piece.reported
        self._written += piece.size
        self._sizes[piece.is_shown] += piece.size
        (pieces := self._pieces[piece.is_shown]).append(piece)
        while self._sizes[piece.is_shown] > KEPT_BYTES:
            self._sizes[piece.is_shown] -= pieces.popleft().size

    def was_shown(self, process: str) -> bool:
        """Return whether the last output of a process was shown; True if it has none."""
        pieces = heapq.merge(*map(reversed, self._pieces.values()), reverse=True)
        own = (each for each in pieces if each.process == process and each.stream != pb.Output.STREAM_NOTICE)
        return next((each.is_shown for each in own), True)

    def read(self, after: int, with_hidden: bool) -> Iterator[pb.Output]:
        """Yield the oldest pieces with numbers above `after`, as many as fit in an answer."""
        chosen: Iterable[deque[_Piece]] = self._pieces.values() if with_hidden else [self._pieces[True]]
        size = 0
        for each in sorted(piece for all_ in chosen for piece in takewhile(lambda p: p.number > after, reversed(all_))):
            data = each.data.encode("latin-1")
            yield pb.Output(number=each.number, process=each.process, stream=each.stream, data=data)
            if (size := size + each.size) >= _ANSWER_BYTES:
                return


class Outputs:
    """The output of the current job, of those that wait, and of as many earlier ones as `--keep-jobs` says.

    Args:
        records: returns the server's jobs, those that have begun in that order.
    """

    def __init__(self, directory: StateDirectory | None, records: Callable[[], Sequence[JobRecord]]) -> None:
        self._folder = None if directory is None else directory.path / "output"
        self._count = 1 + (KEPT_JOBS if directory is None else directory.kept_jobs)
        self._records = records
        self._jobs: dict[str, JobOutput] = {}

    def of(self, job_id: str) -> JobOutput:
        """Return the output of a job. For a job that is unknown or too old, it is empty and forgets what it gets."""
        if job_id not in self._jobs:
            if job_id not in self.remove_old():
                return JobOutput(None)
            self._jobs[job_id] = JobOutput(None if self._folder is None else self._folder / _file_name(job_id))
        return self._jobs[job_id]

    def notify(self, job_id: str, text: str) -> None:
        """Add a message for the owner of a job."""
        self.of(job_id).add(pb.Output(stream=pb.Output.STREAM_NOTICE, data=text.encode(errors="replace")))

    def remove_old(self) -> set[str]:
        """Remove the output of old jobs, and return the ids of the others."""
        records = self._records()
        # A job that was stopped before its turn pushes nothing out.
        begun = [each.job_id for each in records if not each.waiting and (each.started_at or each.end is None)]
        kept = {*begun[-self._count :], *(each.job_id for each in records if each.waiting)}
        self._jobs = {job_id: output for job_id, output in self._jobs.items() if job_id in kept}
        names = {*map(_file_name, kept)}
        with suppress(OSError):
            for file in () if self._folder is None else [*self._folder.iterdir()]:
                if file.name not in names:
                    file.unlink()
        return kept


def _file_name(job_id: str) -> str:
    # An id can be any text.
    return f"{hashlib.sha256(job_id.encode()).hexdigest()[:32]}.jsonl"
