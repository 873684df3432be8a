"""The client's copy of a recent snapshot. A job continues from this copy if the server's disk is lost."""

from __future__ import annotations

import logging
import math
import threading
import time
from contextlib import AbstractContextManager, ExitStack
from contextvars import copy_context
from pathlib import Path
from typing import Any

import grpc

from paramserver.client.connection.client import FINAL_STATES
from paramserver.client.connection.retry import stream_replies
from paramserver.client.connection.status import Status
from paramserver.server.storage.run_state import replace_state, write_name
from paramserver.server.storage.snapshot_transfer import SnapshotReceiver
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.server.storage.wal_reader import remove_segments
from paramserver.snapshots.files import folders_of, newest_snapshots, stored_partitions
from paramserver.snapshots.snapshot import Snapshot
from paramserver.training.client import RunClient
from paramserver.wire.errors import Busy, JobLost, NotReady, Unreachable, from_rpc_error
from paramserver.wire.job.schema import Job

log = logging.getLogger(__name__)

#: How long an exiting client waits for a cancelled copy to stop.
CANCEL_TIMEOUT_S = 10.0

#: Copies take at most this share of the tensor bytes that the server exchanges with its workers.
MAX_TRAFFIC_SHARE = 0.02

#: Extra bytes allowed for copies, initially and per second. Watching the job costs about as much. Without them, a tiny
#: model would never be copied, because its snapshot is mostly history and metadata.
FREE_BYTES = 32_000
FREE_BYTES_PER_S = 4_000

#: A copy fails if the server sends nothing for this long.
IDLE_TIMEOUT_S = 60.0


class CopyBudget:
    """Decides from the statuses of a job when a copy is due. Times are monotonic seconds."""

    def __init__(self, every_s: float, now: float) -> None:
        self._every_s = every_s
        self._started_at = now
        self._copied_at = -math.inf
        self._last_count = self._traffic = self._bytes_spent = 0
        #: The estimated size of the last copy, and by how much the estimate was too low.
        self._estimate = self._underestimate = 0

    def observe(self, status: Status) -> None:
        """Count the traffic since the last status."""
        count = status.bytes_shared + sum(
            each.bytes_received + each.bytes_sent for each in status.partitions or [status]
        )
        # Ignore decreases. The server counts only connected workers, so the total drops when a worker leaves.
        self._traffic += max(0, count - self._last_count)
        self._last_count = count

    def is_due(self, status: Status, now: float) -> bool:
        """Return whether a copy may begin now. The final copy does not wait for the interval."""
        budget_bytes = MAX_TRAFFIC_SHARE * self._traffic + FREE_BYTES + FREE_BYTES_PER_S * (now - self._started_at)
        is_time = status.state in FINAL_STATES or now >= self._copied_at + self._every_s
        return is_time and self._bytes_spent + status.snapshot_bytes + self._underestimate <= budget_bytes

    def begin(self, status: Status, now: float) -> None:
        """Record the start of a copy."""
        self._copied_at = now
        self._estimate = status.snapshot_bytes

    def spend(self, nbytes: int) -> None:
        """Count the bytes of the latest copy, even if it failed."""
        self._bytes_spent += nbytes
        self._underestimate = max(0, nbytes - self._estimate)


class SnapshotCopier(AbstractContextManager["SnapshotCopier"]):
    """Keeps a recent snapshot of a job in the state directory `state`, in the layout of a local run.

    Use it as a context manager, and call `update` with every status of `Client.watch`. A thread fetches the copies.
    If the block ends normally, the copier finishes the copy in progress and takes a final one, if the budget allows.

    Private jobs and jobs with `server.durability = "none"` are not copied. A failure is logged once.
    """

    def __init__(self, client: RunClient, job: Job, state: Path) -> None:
        self._client = client
        self._job = job
        self._state = state
        self._budget = CopyBudget(job.server.snapshot_interval_s(), time.monotonic())
        self._is_enabled = job.privacy is None and job.server.durability != "none"
        self._status = Status()
        #: Version and state of the job at the last copy.
        self._last_copied_state = (0, "")
        #: The job's settings in the first status, or else at the last copy.
        self._known_settings = ""
        self._has_warned = False
        self._thread: threading.Thread | None = None
        #: The call in progress, or the most recent one.
        self._call: Any = None
        self._is_cancelled = False

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                self._wait()
                if self._status.state in FINAL_STATES:
                    self._copy_if_due()
                    self._wait()
        finally:
            self.cancel()

    def cancel(self) -> None:
        """Cancel the copy that is in progress."""
        self._is_cancelled = True
        if self._thread is not None:
            # Cancel from a daemon thread with a timeout, so that the client can always exit. A signal may have
            # interrupted gRPC while it held a lock that the copy needs.
            cancelling = threading.Thread(target=self._cancel, name="cancel-copy", daemon=True)
            cancelling.start()
            cancelling.join(CANCEL_TIMEOUT_S)

    def update(self, status: Status) -> None:
        """Begin a copy if one is due; never waits.

        Raises:
            JobLost: if one of several servers has lost its state, and `Client.resume` can replace it from the copy.
        """
        if self._job.privacy is not None:
            self._warn(
                "no copy of the snapshots of a private job is kept here, because they hold the secret of its noise: to "
                "survive the loss of the server's disk, back up its state directory"
            )
        if not self._is_enabled:
            return
        if status.lacks_state and not self._status.lacks_state and newest_snapshots(self._state):
            raise JobLost(status.reason)
        self._status = status
        self._known_settings = self._known_settings or status.job_json
        self._budget.observe(status)
        if self._thread is None or not self._thread.is_alive():
            self._copy_if_due()

    def copy_final_state(self) -> None:
        """Copy the last state of a job that has ended, even if the budget does not allow it. Call this after the block.

        A job that starts from this run needs the optimizer's state.
        """
        status = self._status
        has_state = status.state in ("done", "stopped") or (status.state == "failed" and bool(status.table_rows))
        if has_state:
            self.copy_now(status)

    def copy_now(self, status: Status) -> None:
        """Copy the job's current state, regardless of the budget, and log any failure. No copy may be in progress."""
        if not status.version or (status.version, status.state) == self._last_copied_state:
            return
        self._is_cancelled = False
        error = self._copy(status)
        # After most failures, the server has no state to copy. It keeps one after running out of memory.
        if error is not None and not (status.state == "failed" and isinstance(error, NotReady)):
            log.warning(
                "the job's last state could not be copied to %s: %s. Keep the servers' state directories, or use "
                "`paramserver backup`",
                self._state,
                error,
            )

    def _cancel(self) -> None:
        if self._call is not None:
            self._call.cancel()
        self._wait()

    def _wait(self) -> None:
        # A signal may have interrupted the start of the thread, which then cannot be joined.
        if self._thread is not None and self._thread.is_alive():
            self._thread.join()

    def _copy_if_due(self) -> None:
        status = self._status
        now = time.monotonic()
        if not status.version or status.state == "failed":
            return
        is_new = (status.version, status.state) != self._last_copied_state
        # Ignore the budget after a `set`, because continuing from an older copy would undo it.
        has_new_settings = bool(status.job_json) and status.job_json != self._known_settings
        if has_new_settings or (is_new and self._budget.is_due(status, now)):
            self._known_settings = status.job_json
            self._budget.begin(status, now)
            self._last_copied_state = status.version, status.state
            self._thread = threading.Thread(
                target=copy_context().run, args=(self._copy_or_warn, status), name="copy", daemon=True
            )
            self._thread.start()

    def _copy_or_warn(self, status: Status) -> None:
        error = self._copy(status)
        # Do not warn about errors that are transient or that `watch` reports.
        if not self._is_cancelled and not isinstance(error, Busy | JobLost | NotReady | Unreachable | None):
            self._warn(f"no recent copy of the server's snapshot is kept in {self._state}: {error}; training continues")

    def _copy(self, status: Status) -> Exception | None:
        """Fetch and save a snapshot. Return the error if that fails."""
        receiver = SnapshotReceiver(len(status.partitions) or 1, 0, self._state.parent, status.snapshot_bytes)
        try:
            self._call = self._client.read_snapshot(status.job_id)
            if self._is_cancelled:
                self._call.cancel()
            for reply in stream_replies(self._call, IDLE_TIMEOUT_S, self._client.address):
                if reply.key != status.key:
                    raise JobLost(f"another key has taken the id {status.job_id}")
                receiver.add(reply.chunk)
            _save(self._state, receiver.finish(), status.name)
        except Exception as failure:
            self._last_copied_state = (0, "")
            return from_rpc_error(failure, self._client.address) if isinstance(failure, grpc.RpcError) else failure
        finally:
            receiver.close()
            self._budget.spend(receiver.nbytes)
        return None

    def _warn(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning("%s", message)


def _save(state: Path, snapshots: list[Snapshot], name: str) -> None:
    """Write the snapshots of all servers, unless the directory has a later state of the job."""
    partitions = stored_partitions(state) if state.exists() else len(snapshots)
    with ExitStack() as stack:
        directories = []
        for folder in folders_of(state, partitions):
            directories.append(StateDirectory(folder))
            stack.callback(directories[-1].close)
        stored = directories[0].pop_newest()
        new = snapshots[0]
        if stored is not None and stored.job_id == new.job_id and stored.finished_steps > new.finished_steps:
            return
        if partitions != len(snapshots):
            replace_state(state, snapshots, name)
            return
        write_name(directories[0], new, name)
        common = None if stored is None or len(snapshots) == 1 else stored.version
        # Write the coordinator's snapshot last, so that the other parts exist whenever it does.
        for directory, snapshot in reversed(list(zip(directories, snapshots, strict=True))):
            # Delete the write-ahead log of any earlier local run, because it does not follow on from this snapshot.
            remove_segments(directory.path)
            if common is not None:
                # Called to load the versions that the files hold.
                directory.restorable.ranges()
            directory.snapshots.save(snapshot, common)
        for directory in directories:
            directory.snapshots.confirm()
