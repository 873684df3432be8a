"""When snapshots are taken. Training pauses while θ is copied; a thread writes the copy."""

from __future__ import annotations

import asyncio
import logging
import time
from concurrent.futures import ThreadPoolExecutor

from paramserver.server.job.run import Run
from paramserver.server.storage.snapshot import Snapshot
from paramserver.server.storage.state_directory import Saved, StateDirectory
from paramserver.wire.errors import NotReady, StateError

log = logging.getLogger(__name__)

#: Seconds between write attempts while training waits for the disk.
RETRY_S = 1.0

#: Phases that begin with a snapshot, of the first or the last θ.
_MILESTONES = ("train", "done", "stopped")


class Checkpointer:
    """Takes snapshots of one job: of the first θ, every `snapshot_every_s` seconds, of the last θ, and on request.

    A snapshot that fails (a full disk, no memory for the copy) does not end training. The log file and the status
    report it, and another is tried after `snapshot_every_s`, even if the job has ended.

    Belongs to the event loop. The run's write-ahead log starts a segment with every snapshot, and may request one.
    """

    def __init__(self, run: Run, directory: StateDirectory) -> None:
        self._run = run
        self._wal = run.wal
        if self._wal is not None:
            self._wal.request_snapshot = self._request
        self._requested: asyncio.TimerHandle | None = None
        #: The log requested a snapshot while one was being written, which may be too old for the log.
        self._needs_another = False
        self._directory = directory
        # One thread, so that snapshots reach the disk in order.
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="snapshot")
        #: The snapshot that was started last, until its outcome is recorded.
        self._pending: asyncio.Future[Saved] | None = None
        self._asking = asyncio.Lock()
        self._phase = run.engine.phase
        self._job = run.job
        #: Version and phase of the last snapshot.
        self._taken = (run.engine.version, run.engine.phase)
        self._last: tuple[Saved, float] | None = None
        #: The version that was on disk before this checkpointer took a snapshot.
        self._first = directory.newest_version
        #: Why the last snapshot failed; empty if it did not. `_failing_since` is when the failures began.
        self.error = ""
        self._failing_since = 0.0
        self._timer = self._start_timer()
        if run.provenance is not None:
            run.provenance.full = self._write_provenance
            self._write_provenance()

    def save_if_due(self) -> None:
        """Take a snapshot if the job has reached a milestone or has a new policy."""
        phase, job = self._run.engine.phase, self._run.job
        if job is not self._job and self._run.provenance is not None:
            self._run.provenance.switched(self._run.engine.version, job.train)
        if (phase != self._phase and phase in _MILESTONES) or job is not self._job:
            self._take()
        self._phase, self._job = phase, job

    async def save(self) -> Saved:
        """Take a snapshot and wait until it is on the disk.

        Raises:
            NotReady: if there are no parameters yet.
            StateError: if it cannot be written.
        """
        if self._run.engine.phase not in _MILESTONES:
            raise NotReady(f"the job is in its {self._run.engine.phase} phase: there is nothing to save")
        # One at a time, because each holds a copy of θ.
        async with self._asking:
            await self.until_idle()
            try:
                return await asyncio.shield(self._take())
            except Exception as error:
                raise StateError(why_no_snapshot(error)) from error

    async def flush_provenance(self) -> None:
        """Wait until the provenance of all versions so far is written."""
        self._write_provenance()
        await asyncio.wrap_future(self._thread.submit(lambda: None))

    async def until_idle(self) -> None:
        """Wait until no snapshot is being written. The last one may have failed, see `error`."""
        while self._pending is not None:
            await asyncio.wait([self._pending])

    async def close(self) -> None:
        """Save any unsaved state and shut down."""
        await self._pause()
        await self.drop()

    async def make_room(self) -> None:
        """Save any unsaved state and pause snapshots until `resume`, so that another job can begin.

        Raises:
            StateError: if the state cannot be saved, because the job's result would be lost.
        """
        await self._pause()
        if self._is_due():
            raise StateError(
                f"the end of job {self._run.job_id} is not on disk, so the server takes no other job: {self.error}"
            )

    async def _pause(self) -> None:
        """Save any unsaved state and pause snapshots until `resume`."""
        await self.until_idle()
        if self._is_due():
            self._take()
            await self.until_idle()
        if self.error:
            log.error("the last state of job %s is not saved: %s", self._run.job_id, self.error)
        self._cancel_timers()

    def resume(self) -> None:
        """Continue after `make_room`."""
        self._timer = self._start_timer()
        if self._wal is not None and self._wal.error:
            self._request()

    def _cancel_timers(self) -> None:
        self._timer.cancel()
        if self._requested is not None:
            self._requested.cancel()
            self._requested = None

    async def drop(self) -> None:
        """Wait for the snapshot in progress, then shut down without taking another."""
        self._timer.cancel()
        if self._wal is not None:
            self._wal.request_snapshot = lambda: None
        await self.until_idle()
        self._cancel_timers()
        self._thread.shutdown()
        if self._run.provenance is not None:
            self._run.provenance.close()
        if self._wal is not None:
            await self._wal.close()

    def describe(self) -> str:
        """Describe what is durable."""
        if self._wal is not None and self._wal.error and not self._run.engine.ended:
            return f"{self._wal.error}; training waits"
        if self.error:
            since_s = time.monotonic() - self._failing_since
            newest = self._first if self._last is None else self._last[0].version
            return (
                f"snapshots have failed for {since_s:.0f} s: {self.error}; the newest is of version {newest}; "
                f"the next is tried within {self._run.job.server.snapshot_every_s:g} s"
            )
        logged = "" if self._wal is None else f"log of every gradient up to version {self._wal.durable}, "
        if self._last is None:
            return f"{logged}snapshot of version {self._first}"
        saved, at = self._last
        return f"{logged}snapshot of version {saved.version}, taken {time.monotonic() - at:.0f} s ago"

    def _start_timer(self) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(self._run.job.server.snapshot_every_s, self._on_time)

    def _on_time(self) -> None:
        # If the disk takes longer than the interval, snapshots become rarer instead of piling up.
        if self._is_due() and self._pending is None:
            self._take()
        if not self._run.engine.ended:
            self._timer = self._start_timer()

    def _request(self) -> None:
        if self._requested is None:
            delay_s = RETRY_S if self._wal is not None and self._wal.error else 0.0
            self._requested = asyncio.get_running_loop().call_later(delay_s, self._take_requested)

    def _take_requested(self) -> None:
        self._requested = None
        if self._run.engine.phase not in _MILESTONES:
            # A snapshot of a failed job has no parameters, and would replace snapshots that do.
            return
        if self._pending is None:
            self._take()
        else:
            self._needs_another = True

    def _is_due(self) -> bool:
        engine = self._run.engine
        return engine.phase in _MILESTONES and self._taken != (engine.version, engine.phase)

    def _take(self) -> asyncio.Future[Saved]:
        taken_at, loop = time.monotonic(), asyncio.get_running_loop()
        try:
            snapshot = self._run.snapshot()
        except Exception as error:
            failed: asyncio.Future[Saved] = loop.create_future()
            failed.set_exception(error)
            self._note(failed, taken_at)
            return failed
        if self._wal is not None:
            self._wal.snapshot_begun()
        self._taken = (self._run.engine.version, self._run.engine.phase)
        self._write_provenance()
        self._pending = pending = loop.run_in_executor(self._thread, self._save, snapshot)
        pending.add_done_callback(lambda done: self._note(done, taken_at))
        return pending

    def _describe_effect(self) -> str:
        """Describe what a failed snapshot means for training; empty if the job has ended."""
        if self._run.engine.ended:
            return ""
        return "; training waits for the disk" if self._wal is not None and self._wal.error else "; training continues"

    def _write_provenance(self) -> None:
        if self._run.provenance is not None:
            self._thread.submit(self._run.provenance.write)

    def _save(self, snapshot: Snapshot) -> Saved:
        provenance = self._run.provenance
        saved = self._directory.save(snapshot)
        if provenance is not None and saved.theta_sha256:
            provenance.hashed(saved.version, saved.theta_sha256)
            provenance.write()
        return saved

    def _note(self, done: asyncio.Future[Saved], taken_at: float) -> None:
        if self._pending is done:
            self._pending = None
        error = done.exception()
        if error is not None:
            reason = why_no_snapshot(error)
            is_news = reason != self.error
            self._failing_since = self._failing_since if self.error else time.monotonic()
            self.error = reason
            # This version still has to be saved, even if the job has ended.
            self._taken = (-1, "")
            self._timer.cancel()
            self._timer = self._start_timer()
            if self._wal is not None:
                self._wal.snapshot_failed(self.error)
            # The status shows how long snapshots have been failing. A line for every attempt would fill the log.
            if is_news:
                log.error("%s%s", reason, self._describe_effect())
        else:
            # Logging every snapshot at INFO would drown out the other lines.
            level = logging.INFO if self.error else logging.DEBUG
            log.log(level, "saved version %d in %.3f s", done.result().version, time.monotonic() - taken_at)
            self.error, self._last = "", (done.result(), taken_at)
            if self._wal is not None:
                self._wal.snapshot_saved(done.result().version)
        if self._needs_another:
            self._needs_another = False
            self._request()


def why_no_snapshot(error: BaseException) -> str:
    """Return the message for an error that has prevented a snapshot."""
    return str(error) if isinstance(error, StateError) else f"no snapshot: {type(error).__name__}: {error}"
