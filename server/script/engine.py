"""The engine of a script. `RoundScheduler` assigns the work, so the engine only keeps the leases and the figures."""

from __future__ import annotations

import math

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.times import DECAY
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import MAX_STEPS, Job
from paramserver.wire.job.timing import Seconds

#: Repeating a round costs more than waiting for a few heartbeats of this length.
_SHORTEST_HEARTBEAT_S = 1.0


class ScriptEngine(Engine):
    """Needs no statistics and no first θ, and ends by `Finished`. Its version is the number of the open round.

    `Pulled` means here that a process waits for the others.
    """

    def __init__(self, job: Job, term: int, round: int, now: float) -> None:
        super().__init__(job, BUILT_IN, term)
        self.version = self._finished_steps = round
        self.clocks[:], self.total_steps = [round] * job.data.shards, MAX_STEPS
        self.phase = "train"
        self.train_started = now
        self.leases.start_training(now)
        #: The length of the round that has just closed; infinite once the next has begun.
        self._round_s = math.inf

    def _give_work(self, event: ev.Event, effects: list[ev.Effect], now: float) -> None:
        if isinstance(event, ev.Planned):
            self._begin_round(event, effects, now)
        elif isinstance(event, ev.Summed):
            self._measure_round({each.worker for each in event.gradients}, now)
            for each in event.gradients:
                self.workers[each.worker].pushes += 1
                self._accept(each, effects, now)

    def _begin_round(self, planned: ev.Planned, effects: list[ev.Effect], now: float) -> None:
        for name, shards in planned.deal.items():
            for shard in shards:
                if (state := self.shards[shard]).holder != name:
                    self.leases.move(shard, name, "by the new plan", effects, now)
                state.busy, state.is_loaded, state.assigned_step = True, True, self.version
            worker = self.workers[name]
            worker.is_waiting, worker.assigned_at, worker.assigned = False, now, len(shards)
            # A main process that misses a round has to start again, so it gets the whole lease.
            heartbeat_s = math.inf if name == planned.main else max(_SHORTEST_HEARTBEAT_S, self._round_s)
            worker.heartbeat_s = min(heartbeat_s, self.longest_heartbeat_s)
            work = (ev.Assignment(ev.Kind.GRADIENT, shard, self.shards[shard].term, self.version) for shard in shards)
            effects.append(ev.Grant(name, self.version, tuple(work)))
        self._round_s = math.inf

    def _measure_turn(self, *_: object) -> None:
        """Do nothing: the times are known only when the round closes."""

    def _measure_round(self, names: set[str], now: float) -> None:
        """Count as transfer only the time after the last process has computed its shards."""
        workers = [self.workers[name] for name in sorted(names)]
        computed_at = max(each.waiting_since for each in workers)
        for each in workers:
            half_s = (now - computed_at) / 2
            turn = Seconds(each.waiting_since - each.assigned_at, half_s, half_s, computed_at - each.waiting_since)
            self._round_s = each.turn_s = each.step_s = turn.total
            self.seconds.add(turn)
            each.seconds.add(turn)
            each.recent.add(turn, DECAY)

    def late_shards(self) -> list[int]:
        """See `Engine.late_shards`. All clocks advance together, so they do not show who is late."""
        late = [number for number, each in enumerate(self.shards) if each.busy or each.holder is None]
        return late or super().late_shards()
