"""The snapshots of a job that trains in this process, in the same state directory as a server's."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from pathlib import Path

from paramserver.server.controller.controller import Controller
from paramserver.server.jobs.durability.checkpointer import describe_snapshot_error
from paramserver.server.jobs.durability.recovery import replay_log
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.server.storage.wal_reader import remove_segments, segments
from paramserver.snapshots.files import stored_jobs
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import StateError
from paramserver.wire.job.methods import Loader
from paramserver.wire.job.states import SAVED_PHASES

log = logging.getLogger(__name__)


class InProcessState:
    """Holds a state directory until `close`, and saves a job there.

    A server's `Checkpointer` writes in a thread, so that workers need not wait. Here training pauses instead, because
    Ctrl-C can leave the event loop unable to receive a thread's result.

    Raises:
        StateError: if the directory is in use, damaged or not writable.
    """

    def __init__(self, path: Path) -> None:
        self._directory = StateDirectory(path)
        #: Version and phase of the newest snapshot.
        self._last_saved_state = -1, ""
        self._due_at = 0.0
        self._error = ""

    def restore(self, load: Loader) -> Snapshot | None:
        """Return the state to continue from; None if there is none.

        Raises:
            StateError: if the write-ahead log of a server cannot be read.
        """
        directory = self._directory
        if (snapshot := directory.pop_newest()) is None:
            return None
        self._last_saved_state = snapshot.version, "" if snapshot.engine is None else snapshot.engine.phase
        snapshot = replay_log(directory, snapshot, load)
        if segments(directory.path, directory.snapshots.tag):
            # Fold the server's log into a snapshot and delete it. This process writes no log, so it would leave a gap.
            directory.snapshots.save(snapshot)
            remove_segments(directory.path)
        if snapshot.parameters is not None:
            # A snapshot right after the restart would only replace one of the few older ones that are kept.
            self._due_at = time.monotonic() + snapshot.job.server.snapshot_interval_s()
        return snapshot

    def save_if_due(self, controller: Controller) -> None:
        """Take a snapshot at the start of a new job, at intervals, and at the end. Call this between events."""
        if controller.engine.ended or time.monotonic() >= self._due_at:
            self.save(controller)

    def save(self, controller: Controller) -> None:
        """Take a snapshot unless nothing has changed. A failure is logged, and training continues."""
        engine = controller.engine
        has_parameters = engine.phase in SAVED_PHASES or controller.last_state is not None
        if not has_parameters or self._last_saved_state == (engine.version, engine.phase):
            return
        began = time.monotonic()
        try:
            self._directory.snapshots.save(controller.snapshot(is_brief=True))
            self._last_saved_state = (engine.version, engine.phase)
            self._error = ""
        except (StateError, MemoryError) as error:
            if (reason := describe_snapshot_error(error)) != self._error:
                saved = 0
                with suppress(StateError):
                    saved = max((steps for _, steps in stored_jobs(self._directory.path)), default=0)
                log.warning("%s; an interruption would lose the steps since the last snapshot (step %d)", reason, saved)
            self._error = reason
        self._due_at = time.monotonic() + controller.job.server.snapshot_interval_s(time.monotonic() - began)

    def close(self) -> None:
        """Release the directory."""
        self._directory.close()
