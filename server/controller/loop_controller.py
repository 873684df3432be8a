"""The controller of a user's loop: decides when a process may take part, and from which state."""

from __future__ import annotations

import logging
import math
from typing import Any

from paramserver.server.controller.controller import Controller
from paramserver.server.engine import events as ev
from paramserver.server.partition.update import mean_loss
from paramserver.server.partition.worker_session import Session
from paramserver.server.storage.loop_states import SavedState
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Ending

log = logging.getLogger(__name__)

#: Between two saved states, at least this many times the duration of the last saving passes.
PAUSE_FACTOR = 30


class LoopController(Controller):
    """A `sync` job whose workers are *replicas*: each runs the user's script, with its own model and optimizer.

    The engine, the sums and the transports are those of every job. The difference is that the vector on the server is
    the sum of the last round, not θ, and that a process can only take part if it has the state of the current round.
    So the engine hears of a process only once it is *admitted*:

    - A process that has run the loop says in which round it is, and is admitted at once. If it is ahead of the job,
      because the server was restarted, the job moves forward to its round.
    - A new process waits until a state of the current round is saved, which the controller asks the others for.
    - If there are no others, the job moves back to the round of the saved state.

    Rounds are counted from the beginning of the run, which may span several jobs and servers. A process that misses a
    sum notices it by that number, and starts again as a new one.

    Args:
        state_name: the name of the run in `LoopStates`.
        saved: the newest state of the run. The other arguments are those of `Controller`.
    """

    def __init__(self, *arguments: Any, state_name: str, saved: SavedState | None) -> None:
        super().__init__(*arguments)
        self.state_name = state_name
        self.saved = saved
        #: When the newest state was saved; before the first, when the job began.
        self.saved_at = self.clock()
        #: Why the last state could not be written; empty if it was.
        self.disk_error = ""
        #: The admitted processes, the earliest first. Disjoint from `_waiting`.
        self._admitted: dict[str, Session] = {}
        self._waiting: dict[str, Session] = {}
        #: The round of the job minus the version of its vector.
        self._offset = 0
        #: What the processes learn about the current version. It is the same for all of them.
        self._round = pb.Round()
        #: When the next state is due.
        self._save_at = self.clock() + self.job.server.snapshot_every_s

    @property
    def round(self) -> int:
        """The number of the open round."""
        return self.engine.version + self._offset

    @property
    def main(self) -> str | None:
        """The name of the main process: of those with shards, the one that has taken part longest."""
        workers = self.engine.workers
        return next((name for name in self._admitted if name in workers and workers[name].shards), None)

    def welcome(self, session: Session) -> None:
        """Admit a process, or let it wait for a state."""
        join = session.join
        self._admitted.pop(session.name, None)
        self._waiting.pop(session.name, None)
        if self._why_unfit(join):
            super().welcome(session)
        elif join.HasField("round"):
            # A process that is behind the saved state must not repeat the run from there as its main process.
            if (furthest := max(join.round, 0 if self.saved is None else self.saved.round)) > self.round:
                self._move_to(furthest)
            self._admit(session, loads=False)
        else:
            self._waiting[session.name] = session
            self._admit_waiting()

    def feed(self, event: ev.Event) -> None:
        """See `Controller.feed`. The job ends when the last process leaves its loop."""
        super().feed(event)
        if not isinstance(event, ev.Left) or self.engine.ended:
            return
        self._waiting.pop(event.worker, None)
        if self._admitted.pop(event.worker, None) is None or self._admitted:
            return
        if self._waiting:
            self._admit_waiting()
        elif not event.died:
            self.feed(ev.SearchEnded(Ending("steps", f"all processes have left their loop after {self.round} rounds")))

    def set_policy(self, _changes: Any) -> None:
        """Refuse every change: all processes need the same sums."""
        raise RequestError(f"job {self.job_id} is a training loop of the user, which always runs in plain sync")

    def state_saved(self, saved: SavedState, took_s: float) -> None:
        """Note that a state is on disk, and admit the processes that wait for it."""
        self.saved, self.saved_at, self.disk_error = saved, self.clock(), ""
        self.postpone_saving(took_s)
        self._admit_waiting()

    def postpone_saving(self, took_s: float) -> None:
        """Schedule the next state after an attempt that took this long."""
        self._save_at = self.clock() + max(self.job.server.snapshot_every_s, PAUSE_FACTOR * took_s)

    def _admit_waiting(self) -> None:
        if not self._waiting or self.engine.ended:
            return
        if not self._admitted:
            self._move_to(0 if self.saved is None else self.saved.round)
            if self.saved is None:
                self._admit(self._waiting.pop(next(iter(self._waiting))), loads=False)
        if self.saved is not None and self.saved.round == self.round:
            while self._waiting:
                self._admit(self._waiting.pop(next(iter(self._waiting))), loads=True)

    def _admit(self, session: Session, loads: bool) -> None:
        self._admitted[session.name] = session
        self._start(session, pb.Admission(round=self.round, loads=loads, is_main=len(self._admitted) == 1))

    def _move_to(self, round: int) -> None:
        """Continue at another round. The processes that take part have to join again, with new lease terms."""
        if round == self.round:
            return
        log.info("job %s continues at round %d", self.job_id, round)
        earlier, self._admitted = self._admitted, {}
        for name, session in earlier.items():
            session.close()
            super().feed(ev.Left(name, f"the job continues at round {round}"))
        # A change of the policy discards the open round.
        self._change_policy(Job.model_copy(self.job))
        self._offset = round - self.engine.version
        self._round = pb.Round(number=round)
        if self.saved is None or self.saved.round < round:
            self._save_at = -math.inf

    def _apply(self, update: ev.Apply) -> ev.Event | None:
        parts = ev.addends(update.gradients)
        self._round = pb.Round(
            number=update.version + self._offset,
            has_sum=True,
            loss=mean_loss(parts),
            weight=math.fsum(c.weight for c in parts),
            samples=sum(c.samples for c in parts),
            saves=bool(self._waiting) or self.clock() >= self._save_at,
        )
        # Each push counts one sample more than its rows.
        self._totals.examples -= len(parts)
        return super()._apply(update)

    def _work_message(self, grant: ev.Grant, in_step: bool) -> pb.TrainResponse:
        message = super()._work_message(grant, in_step)
        message.work.round.CopyFrom(self._round)
        message.work.round.is_main = grant.worker == self.main
        return message
