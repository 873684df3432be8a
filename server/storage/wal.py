"""The write-ahead log of a job in async or ssp mode: gradients are on disk before they are acknowledged.

Gradients are written in groups, with one disk flush each. Those that arrive during a flush form the next group.

Acknowledgements and the end of the job wait for the disk, see `defer`. New work need not wait: if a crash loses a
version of θ, gradients computed from it are refused. Work waits only if the disk is far behind or cannot be written.

The log starts from a snapshot. Every snapshot begins a new segment, and segments older than the oldest snapshot are
removed. If the log cannot be written, nothing is acknowledged and no work is given out. The server then tries
snapshots; the first that succeeds makes everything before it durable and begins a new segment.

With several servers, each logs its part of every gradient. A version is durable when it is on all disks. Followers
report their progress to the coordinator, so only the coordinator knows when that is.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

from paramserver.server.engine.events import Apply
from paramserver.server.partition.store import Store
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.server.storage.wal_format import SEGMENT_ID_BYTES, Record, encode
from paramserver.server.storage.wal_writer import Entry, Frames, NewSegment, SnapshotSaved, WalWriter
from paramserver.v1.paramserver_pb2 import Wait
from paramserver.wire.errors import StateError
from paramserver.wire.job.schema import Changed, Job
from paramserver.wire.job.states import Phase
from paramserver.wire.transport.framing import Message

log = logging.getLogger(__name__)

#: A snapshot is requested when a segment exceeds both this size and `SEGMENT_SNAPSHOTS` times the size of θ. This
#: bounds the restart time and the disk space.
SEGMENT_BYTES = 256 << 20
SEGMENT_SNAPSHOTS = 8

#: Workers wait if the disk is this many versions behind.
MAX_LAG_VERSIONS = 1024
#: Workers wait if the disk is this many bytes behind.
MAX_LAG_BYTES = 64 << 20

#: If no message is waiting, a group is written this long after its first gradient. A sync costs as much processor
#: time as writing six gradients of 40 kB.
LINGER_S = 0.005
#: A group of this size is written at once.
LINGER_BYTES = 1 << 20

#: Sends messages to a worker.
Deliver = Callable[[Sequence[Message]], None]


class LoggedEngine(Protocol):
    """The engine of a job, see `Engine`."""

    version: int
    phase: Phase
    reason: str


class LoggedJob(Protocol):
    """The job whose gradients are logged."""

    @property
    def job(self) -> Job: ...
    @property
    def changes(self) -> Changed: ...
    @property
    def engine(self) -> LoggedEngine: ...


class WriteAheadLog:
    """The log of one job. Belongs to the event loop; a thread writes.

    Args:
        others: number of other servers that log their part of the same job.
    """

    def __init__(
        self, logged: LoggedJob, directory: StateDirectory, others: int = 0, linger_s: float = LINGER_S
    ) -> None:
        self._logged_job = logged
        self._directory = directory
        self._linger_s = linger_s
        #: Called when a snapshot should be taken as soon as possible.
        self.request_snapshot: Callable[[], None] = lambda: None
        #: Called when the durable version advances or a write fails.
        self.on_progress: Callable[[], None] = lambda: None
        self._writer = WalWriter(directory, logged.engine.version)
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="log")
        #: Deferred messages in order, each with the version that it waits for. Work may overtake promises, see `defer`.
        self._deferred_work: deque[tuple[int, Deliver, Sequence[Message]]] = deque()
        self._deferred_promises: deque[tuple[int, Deliver, Sequence[Message]]] = deque()
        self._pending: list[Entry] = []
        #: Triggers the write of the pending entries; None if there are none, or while the previous group is written.
        self._timer: asyncio.Handle | None = None
        #: The timer fires in this turn of the event loop.
        self._is_due = False
        self._writing = False
        self._finished_groups = 0
        #: Number of callers that wait until everything pending is written.
        self._waiter_count = 0
        #: Version that is durable on each server, this one first.
        self._on_disk = [logged.engine.version] * (1 + others)
        #: The newest version that `snapshot_saved` has reported. It is durable, whatever the state of the logs.
        self._snapshot_version = 0
        #: Why each server cannot write; empty if it can.
        self._errors = [""] * (1 + others)
        #: While training waits for a disk: the reason, the loop time when it began, and the durable version then.
        self._outage: tuple[str, float, int] | None = None
        #: The newest version that must be durable before it is announced. Versions made in rounds are exempt.
        self._promised = logged.engine.version
        #: Number of versions that θ may be ahead of the disk while work is given out.
        self._max_lag = MAX_LAG_VERSIONS
        #: No version from this one onwards is durable until it has a snapshot; None if no snapshot is missing.
        self._missing_base: int | None = None
        #: Gradients are being logged; False in sync mode, before the first θ, and after a failure.
        self._active = False
        self._closed = False
        self._segment_id = b""
        #: Bytes of gradients in the newest segment.
        self._segment_bytes = 0
        self._changed = asyncio.Event()
        if self._needs_log:
            # The recovered state is already on disk.
            self._begin_segment(continues=True)

    @property
    def durable(self) -> int:
        """The newest version that survives a crash of any process and a power failure."""
        return max(self._snapshot_version, min(self._on_disk))

    @property
    def visible_version(self) -> float:
        """Clients may see the history up to this version."""
        # Rounds are never logged: after a crash they are computed again.
        return math.inf if self.durable >= self._promised else self.durable

    @property
    def error(self) -> str:
        """Why nothing can be made durable at the moment; empty if all is well."""
        return next(filter(None, self._errors), "")

    @property
    def wait(self) -> Wait | None:
        """Describes the wait for a disk, from the first failure until the disk works again; otherwise None."""
        if self._outage is None:
            return None
        reason, since, _ = self._outage
        then = "training continues by itself once it can be written"
        since_s = asyncio.get_running_loop().time() - since
        return Wait(since_s=since_s, reason=f"the job waits for the disk: {reason}; {then}", then=then)

    @property
    def _in_rounds(self) -> bool:
        """Whether gradients need no log, because their rounds are computed again after a crash."""
        return self._logged_job.job.train.mode == "sync"

    @property
    def _needs_log(self) -> bool:
        return self._logged_job.engine.phase is Phase.TRAIN and not self._in_rounds

    def append(self, update: Apply, elapsed_s: float, store: Store) -> None:
        """Log the gradient of an update. Its values must not change until they are on disk."""
        if self._in_rounds:
            return
        self._promised = update.version
        if not self._active:
            return
        (header,) = update.gradients
        pieces = [piece.data.cast("B") for piece in store.incoming.held[header.node].blocks if piece.size]
        record = Record(
            update.version, update.step, elapsed_s, header, pieces, update.global_squared_norm, update.weight
        )
        size = record.nbytes
        # Record nothing as durable until the segment's base snapshot exists, because replay needs that snapshot.
        durable = self._on_disk[0] if self._missing_base is None else 0
        # Encode here, because the writer thread would compete for the GIL.
        self._add_frame(record.version, encode(self._segment_id, record, durable), size)
        self._max_lag = min(MAX_LAG_VERSIONS, MAX_LAG_BYTES // max(1, size))
        before = self._segment_bytes
        self._segment_bytes += size
        limit = max(SEGMENT_BYTES, SEGMENT_SNAPSHOTS * store.theta.nbytes)
        if before <= limit < self._segment_bytes:
            self.request_snapshot()

    def defer(self, deliver: Deliver, messages: Sequence[Message], is_promise: bool) -> bool:
        """Queue the messages and return True, or return False if the caller may send them now.

        A promise must stay true after a crash. Any other message waits only if the disk is far behind.
        """
        needed = self._promised - (0 if is_promise or self.error else self._max_lag)
        held = self._deferred_promises if is_promise else self._deferred_work
        if not held and needed <= self.durable:
            return False
        held.append((needed, deliver, messages))
        self._schedule()
        return True

    async def until_durable(self) -> None:
        """Wait until every gradient accepted so far is durable.

        Raises:
            StateError: if a disk cannot be written.
        """
        version = self._promised
        await self._write_while(lambda: self.durable < version and not self.error)
        if self.durable < version:
            raise StateError(f"version {version} of θ is not safe: {self.error}")

    def on_follower_progress(self, partition: int, durable: int, error: str) -> None:
        """Record the state of another server's log."""
        if error and error != self._errors[partition]:
            log.error("partition %d: %s; training waits for the disk", partition, error)
        self._on_disk[partition] = durable
        self._errors[partition] = error
        if error:
            self._record_outage(f"server {partition}: {error}")
            self.request_snapshot()
        self._release()

    def pause(self) -> None:
        """Log nothing until the next snapshot, which makes everything before it durable."""
        self._active = False

    async def finish(self) -> None:
        """Write what a failed job has logged, and promise nothing more, so that `durable` is its last version."""
        await self._write_while(self._has_unwritten)
        # Followers may still be writing, but their reports no longer count.
        self._on_disk[0] = self.durable
        if self.durable < self._promised:
            self._errors[0] = self._errors[0] or "the job failed before it was logged"
            self._wake()

    async def until_written(self) -> None:
        """Wait until everything pending is on disk. Later entries are not awaited, since they may never stop coming.

        Raises:
            StateError: if it cannot be written.
        """
        last_group = self._finished_groups + self._writing + bool(self._pending)
        await self._write_while(lambda: self._has_unwritten() and self._finished_groups < last_group)
        if self._errors[0]:
            raise StateError(self._errors[0])

    async def until_begun(self) -> None:
        """Wait until the first segment, if one was begun, is on disk; raise `StateError` if it cannot be written."""
        if self._segment_id and not self._writer.has_first_segment:
            await self.until_written()

    def snapshot_begun(self) -> None:
        """Begin a new segment, since a snapshot of the current version is being written."""
        if self._needs_log:
            self._begin_segment(continues=self._active and self._missing_base is None)
        else:
            self._active = False
            self._errors[0] = ""

    def snapshot_saved(self, version: int) -> None:
        """Note that the snapshot of this version is on the disks of all servers."""
        self._snapshot_version = version
        if self._missing_base is not None and version >= self._missing_base:
            self._missing_base = None
        self._add(SnapshotSaved(version))

    def snapshot_failed(self, reason: str) -> None:
        """Note that a snapshot could not be written, and request another if the log depends on it."""
        if self._missing_base is not None or self._errors[0]:
            self._active = False
            self._errors[0] = reason
            self._record_outage(reason)
            self.request_snapshot()
            self._release()
        elif self._outage is not None:
            # The log of another server has a gap.
            self.request_snapshot()

    async def close(self) -> None:
        """Write the pending entries and close the log. Callers that wait for later versions get an error."""
        await self._write_while(self._has_unwritten)
        self._active = False
        self._closed = True
        self._errors[0] = self._errors[0] or "the log was closed"
        self._wake()
        self._thread.shutdown()
        self._writer.close()

    def _has_unwritten(self) -> bool:
        return self._writing or bool(self._pending)

    def _begin_segment(self, continues: bool) -> None:
        version = self._logged_job.engine.version
        self._active = True
        self._segment_bytes = 0
        self._errors[0] = ""
        self._segment_id = os.urandom(SEGMENT_ID_BYTES)
        if not continues:
            self._missing_base = version
        self._add(NewSegment(version, self._logged_job.changes, continues, self._segment_id))

    async def _write_while(self, condition: Callable[[], bool]) -> None:
        """Wait while a condition holds, and write pending entries without delay meanwhile."""
        self._waiter_count += 1
        self._schedule()
        try:
            while condition():
                await self._changed.wait()
        finally:
            self._waiter_count -= 1

    def _add_frame(self, version: int, pieces: list[bytes | memoryview], nbytes: int) -> None:
        """Append a gradient to the pending ones, so that the thread has one entry for all of them."""
        frames = self._pending[-1] if self._pending else None
        if not isinstance(frames, Frames):
            frames = Frames()
            self._pending.append(frames)
        frames.pieces += pieces
        frames.version = version
        frames.nbytes += nbytes
        self._schedule()

    def _add(self, entry: Entry) -> None:
        # Drop entries after `close`, which come from a snapshot that was still being written.
        if not self._closed:
            self._pending.append(entry)
            self._schedule()

    def _schedule(self) -> None:
        """Schedule a write of the pending entries, without delay if a message is waiting for it."""
        if self._writing or not self._pending or self._is_due:
            return
        last = self._pending[-1]
        is_awaited = self._waiter_count or self._deferred_work or self._deferred_promises
        if is_awaited or not isinstance(last, Frames) or last.nbytes >= LINGER_BYTES:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_soon(self._write)
            self._is_due = True
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._linger_s, self._write)

    def _write(self) -> None:
        group = self._pending
        self._pending = []
        self._timer = None
        self._is_due = False
        self._writing = True
        done = asyncio.get_running_loop().run_in_executor(self._thread, self._writer.write, group)
        done.add_done_callback(self._on_written)

    def _on_written(self, done: asyncio.Future[int]) -> None:
        self._writing = False
        self._finished_groups += 1
        try:
            self._on_disk[0] = done.result()
        except OSError as error:
            self._on_write_error(error)
        self._schedule()
        self._release()

    def _release(self) -> None:
        """Deliver the deferred messages that may now be sent."""
        durable = self.durable
        if self._outage is not None and not self.error and (durable > self._outage[2] or durable >= self._promised):
            self._outage = None
        for held in (self._deferred_work, self._deferred_promises):
            while held and held[0][0] <= durable:
                _, deliver, messages = held.popleft()
                deliver(messages)
        self.on_progress()
        self._wake()

    def _wake(self) -> None:
        changed = self._changed
        self._changed = asyncio.Event()
        changed.set()

    def _on_write_error(self, error: OSError) -> None:
        # It is unknown what a failed sync has left on disk, so this segment is not written again.
        self._active = False
        self._errors[0] = f"the log cannot be written: {error.strerror}"
        self._pending = [entry for entry in self._pending if isinstance(entry, SnapshotSaved)]
        reason = f"the log in {self._directory.path} cannot be written: {error.strerror}"
        # Log only the start of an outage, to avoid flooding stderr. The status shows how long it has lasted.
        if self._outage is None:
            log.error("%s; training waits for the disk", reason)
        self._record_outage(reason)
        self.request_snapshot()

    def _record_outage(self, reason: str) -> None:
        _, since, durable = self._outage or ("", asyncio.get_running_loop().time(), self.durable)
        self._outage = reason, since, durable
