"""What each key may use of a server's disk, queue and memory, and which finished jobs keep their files.

Every limit belongs to one key, so nobody's jobs can push out those of another. The numbers are in `wire.limits`.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from paramserver.server.controller.job_list import JobList
from paramserver.server.storage.job_files import UNCLAIMED_S, JobFiles
from paramserver.server.storage.job_output import Outputs
from paramserver.server.storage.job_records import JobRecord, waiting_name
from paramserver.server.storage.loop_states import LoopStates
from paramserver.server.storage.state_directory import KEPT, KEPT_JOBS, StateDirectory
from paramserver.system.memory import physical_bytes
from paramserver.wire import limits
from paramserver.wire.errors import Busy
from paramserver.wire.security.named_keys import ROOT

#: An unclaimed file counts as at least this many bytes, which limits the number of such files.
_SMALLEST_FILE = 300_000


class Quotas:
    """Refuses requests that exceed a key's quota, and removes its oldest results. Belongs to the event loop.

    A named key has `quota` bytes for its waiting and running jobs, and as many again for its finished ones. The
    server's own key has no limit in bytes.
    """

    def __init__(
        self,
        directory: StateDirectory | None,
        jobs: JobList,
        files: JobFiles,
        states: LoopStates,
        outputs: Outputs,
        quota: float,
    ) -> None:
        self._directory, self._jobs, self._files, self._states, self._outputs = directory, jobs, files, states, outputs
        self.quota, self._memory = quota, physical_bytes()
        #: Whether each job keeps its files, as of the last `remove_old`.
        self.keeps: dict[str, bool] = {}
        #: For each key, the names that it has used during this job with their sizes, and the sum of those.
        self._names, self._remembered = defaultdict[str, dict[int, int]](dict), Counter[str]()
        self.remove_old()

    def room(self, key: str) -> float:
        """Return the bytes that a key can add to its waiting and running jobs."""
        if key == ROOT:
            return math.inf
        active = [each for each in self._jobs.records if each.key == key and self._is_active(each)]
        return self.quota - sum(self._sizes(active))

    def check_room(self, key: str, nbytes: int, what: str, room: float | None = None) -> None:
        """Check that a key can add `what`; `room`, if given, is used instead of calling `self.room`.

        Raises:
            Busy: if it cannot.
        """
        if nbytes > (room := self.room(key) if room is None else room):
            raise Busy(
                f"{what} would take at least {nbytes / 1e6:,.1f} MB on the server, but the key {key} has only "
                f"{max(room, 0) / 1e6:,.1f} MB left of its {self.quota / 1e9:g} GB: stop some of its waiting jobs, or "
                "ask for a higher `serve --quota`"
            )

    def check_state(self, key: str, nbytes: int) -> None:
        """Check the size of a snapshot, or of the state of a script; raise `Busy` if it exceeds the key's limit."""
        if key != ROOT and nbytes > (most := min(self.quota / KEPT, self._memory / 4)):
            why = "a quarter of the server's memory" if most < self.quota / KEPT else "half of `serve --quota`"
            raise Busy(
                f"the job's state takes at least {nbytes / 1e6:,.1f} MB, but the key {key} is limited to "
                f"{most / 1e6:,.1f} MB, {why}: use a smaller model, or ask the server's operator"
            )

    def check_upload(self, key: str, nbytes: int) -> None:
        """Check that a key can add the files for a job that it is about to submit; raise `Busy` if it cannot."""
        self.remove_old()
        if key == ROOT:
            return
        files = self._files.unclaimed((each for each in self._jobs.records if self.keeps[each.job_id]), key)
        if sum(max(_size([file]), _SMALLEST_FILE) for file in files) + nbytes > limits.UNCLAIMED_BYTES:
            raise Busy(
                f"the key {key} has uploaded too many files for jobs that it has not submitted. The server removes "
                f"them after {UNCLAIMED_S / 60:g} minutes: try again then"
            )
        self.check_room(key, nbytes, "the files of the job", self.room(key) - _size(files))

    def check_waiting(self, record: JobRecord, nbytes: int) -> None:
        """Check that a job can wait, with snapshots of `nbytes`; raise `Busy` if it cannot."""
        others = [each for each in self._jobs.waiting if each.key == record.key and each.job_id != record.job_id]
        text = sum(len(each.job_json) for each in (record, *others))
        most = limits.OWN_WAITING_JOBS if record.key == ROOT else limits.WAITING_JOBS
        if len(others) >= most or (record.key != ROOT and text > limits.LISTED_TEXT):
            size = "" if len(others) >= most else " for jobs with such long settings"
            raise Busy(
                f"{len(others)} jobs of the key {record.key} are waiting, which is the limit{size}: try again later"
            )
        self.check_room(record.key, nbytes + (0 if record.waiting else self._sizes([record])[0]), "the job")

    def remember(self, key: str, name: object, nbytes: int = 0) -> None:
        """Count the name of a worker, a process or a block, for which the server keeps `nbytes` until the next job.

        Raises:
            Busy: if the key has used too many names.
        """
        if key == ROOT:
            return
        names, size = self._names[key], limits.NAME_BYTES + nbytes
        if (added := size - names.get(hash(name), 0)) > 0:
            if self._remembered[key] + added > limits.REMEMBERED_BYTES:
                raise Busy(
                    f"the key {key} has named {len(names):,} workers and processes during this job, and the server has "
                    "no room for more: give each machine its own key"
                )
            names[hash(name)] = size
            self._remembered[key] += added

    def forget_names(self) -> None:
        """Reset the count of names for the next job."""
        self._names.clear()
        self._remembered.clear()

    def remove_old(self) -> None:
        """Remove the results, files and output of each key's oldest jobs. Disk errors are ignored."""
        records, most = self._jobs.records, KEPT_JOBS if self._directory is None else self._directory.kept_jobs
        counts, used, finished = Counter[tuple[str, bool]](), Counter[str](), []
        self.keeps = {each.job_id: bool(each.waiting) or each.job_id == self._jobs.current_id for each in records}
        # Jobs that never began come last and are counted separately, so that cancelling them removes no result.
        for each in sorted(records, key=lambda each: each.has_begun)[::-1]:
            if not self.keeps[each.job_id] and counts[each.key, each.has_begun] < most:
                counts[each.key, each.has_begun] += 1
                finished.append(each)
        for each, size in zip(finished, self._sizes(finished), strict=True):
            # Each key's newest finished job keeps its files, whatever their size.
            self.keeps[each.job_id] = each.key not in used or used[each.key] + size <= self.quota
            used[each.key] += size
        kept = [each for each in records if self.keeps[each.job_id]]
        self._files.keep_only(kept)
        self._outputs.keep_only({each.job_id for each in kept})
        self._states.remove({(each.key, each.job_id) for each in records if not self.keeps[each.job_id]})
        if self._directory is not None:
            self._directory.keeps = self.keeps
            self._directory.remove_old()

    def _is_active(self, record: JobRecord) -> bool:
        return bool(record.waiting) or (record.job_id == self._jobs.current_id and not record.ended_at)

    def _sizes(self, records: list[JobRecord]) -> list[int]:
        """Return the bytes that each job has on disk, apart from the snapshots of the running one; 0 for `ROOT`."""
        if (directory := self._directory) is None or all(each.key == ROOT for each in records):
            return [0] * len(records)
        results, states = directory.results(), self._states.files()

        def files(job: JobRecord) -> Iterable[Path | None]:
            yield from (*results.get(job.job_id, ()), *states.get(job.job_id, ()), self._outputs.file(job.job_id))
            yield from (directory.path / waiting_name(checksum) for checksum in job.waiting)
            yield from (self._files.path(job.key, job.job_id, kind) for kind in ("project", "returned"))

        return [0 if each.key == ROOT else _size(files(each)) for each in records]


def _size(files: Iterable[Path | None]) -> int:
    total = 0
    for file in filter(None, files):
        with suppress(OSError):
            total += file.stat().st_size
    return total
