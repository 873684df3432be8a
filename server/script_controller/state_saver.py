"""When a script saves its state, and what becomes of the state on the server."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Sequence

from paramserver.server.script_controller.watch import ScriptWatch
from paramserver.server.script_engine.loops import Loops
from paramserver.server.script_engine.saved_state import SavedState
from paramserver.server.storage.job_records import JobRecord
from paramserver.server.storage.loop_states import LoopStates
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.limits import ADMIN_STOP_TIMEOUT_S, FINAL_SAVE_TIMEOUT_S, MAX_SAVE_INTERVAL_S

log = logging.getLogger(__name__)

#: A slow save extends the interval to this many times its duration, up to `MAX_SAVE_INTERVAL_S`.
SAVE_INTERVAL_FACTOR = 30

#: A script that is stopped gets at least this long to reach its next step, where it saves its state.
STOP_GRACE_S = 10.0


class StateSaver:
    """Schedules the saves of one script and writes its states to disk, as a `WorkerStateSaver`.

    Args:
        record: names the job and its owner.
        states: keeps the states of all scripts.
        notify: shows the owner a message.
    """

    def __init__(
        self,
        record: JobRecord,
        loops: Loops,
        watch: ScriptWatch,
        states: LoopStates,
        notify: Callable[[str], None],
        clock: Callable[[], float],
    ) -> None:
        self._record = record
        self._loops = loops
        self._watch = watch
        self._states = states
        self._notify = notify
        self._clock = clock
        #: When the newest state was saved. Before the first, when the job began.
        self.saved_at = clock()
        #: When the next state is due; infinite while one is being written.
        self.due_at = self.saved_at
        self._interval_s = math.inf
        #: When bytes of a state last arrived.
        self.received_at = -math.inf
        #: Why the last state could not be written; empty if it was.
        self.disk_error = ""

    def begin_loop(self, loop: pb.Loop) -> None:
        """Schedule the first save of a loop."""
        self._interval_s = loop.save_every_s
        # Save at once if the processes are already in a round: they may hold the only copy of the state.
        self.due_at = -math.inf if loop.HasField("round") else self._clock() + loop.save_every_s

    def write(self, state: SavedState, chunks: Sequence[bytes], upload_s: float) -> None:
        """Write a state in the background, and then schedule the next save."""
        began_at = self._clock() - upload_s
        self.due_at = math.inf
        writing = self._states.add(state, chunks, self._notify)
        writing.add_done_callback(lambda done: self._on_written(done.result(), began_at))

    def _on_written(self, error: str, began_at: float) -> None:
        now = self._clock()
        if not error:
            self.saved_at = now
        elif error != self.disk_error:
            log.error("job %s: %s", self._record.job_id, error)
            self._notify(f"{error}. Training continues, and the server keeps the newest state in memory")
        self.disk_error = error
        if self.due_at == math.inf:
            automatic_s = min(SAVE_INTERVAL_FACTOR * (now - began_at), MAX_SAVE_INTERVAL_S)
            self.due_at = now + max(self._interval_s, automatic_s)

    def describe(self) -> str:
        """Describe what is saved."""
        loops = self._loops.all
        saved = loops[max(loops)].saved if loops else None
        if saved is not None and self.disk_error:
            saved = self._states.last_written(saved.run)
        progress = "no state is saved yet" if saved is None else f"step {saved.round} is saved"
        return f"{self.disk_error}; {progress}" if self.disk_error else progress

    async def save_before_stop(self, stopped_by: str) -> None:
        """Give the script the time of a few steps to save its state, and more while a state is arriving."""
        loop = self._loops.open
        if loop is None:
            return
        stopped_in_round = loop.round
        began_at = self._clock()
        idle_timeout_s = min(STOP_GRACE_S + 3 * self._watch.longest_round_s, 60.0)
        deadline = began_at + (FINAL_SAVE_TIMEOUT_S if stopped_by in ("", self._record.key) else ADMIN_STOP_TIMEOUT_S)
        has_notified = False
        # Wait for a state from after the stop request. The next upload may still belong to an earlier round.
        while (
            (loop.saved is None or loop.saved.round <= stopped_in_round)
            and not loop.is_finished
            and self._loops.present
            and self._clock() < min(max(began_at, self.received_at) + idle_timeout_s, deadline)
        ):
            self.due_at = -math.inf
            if not has_notified and self.received_at > began_at + STOP_GRACE_S:
                has_notified = True
                self._notify("the script stops once its state has reached the server")
            await asyncio.sleep(0.01)
        await self._states.until_written()
