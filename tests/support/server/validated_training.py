"""An engine with scripted workers, for a job with validation data."""

from __future__ import annotations

from typing import Any

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.events import Assignment, GradientHeader, Kind
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from tests.support.server.engine import training_loss

ROWS = 8
START = 100.0


def make_job(epochs: float = 4, mode: str = "sync", every: float = 1.0, **stop: Any) -> Job:
    """Return a job of two shards with four steps in an epoch."""
    data = {
        "source": "rows",
        "validation": "others",
        "validate_every": every,
        "shards": 2,
        "batch_size": 2,
        "batch_of": "shard",
    }
    train = {"epochs": epochs, "mode": mode}
    return Job.from_dict({"task": {"use": "model"}, "data": data, "train": train, "stop": stop})


class Training:
    """An engine and workers that carry out what they are assigned; the n-th validation finds the n-th loss."""

    def __init__(self, job: Job, *losses: float, engine: Engine | None = None) -> None:
        self.engine = engine or Engine(job, BUILT_IN)
        self.losses = list(losses)
        self.now = START
        self.work: dict[str, tuple[int, list[Assignment]]] = {}
        self.effects: list[ev.Effect] = []

    def feed(self, event: ev.Event) -> list[ev.Effect]:
        effects = self.engine.handle(event, self.now)
        self.effects += effects
        for effect in effects:
            if isinstance(effect, ev.Grant):
                self.work[effect.worker] = effect.version, list(effect.assignments)
        return effects

    def join(self, *workers: str) -> None:
        for worker in workers:
            self.feed(ev.Joined(worker))
        for worker in workers:
            self.feed(ev.Pulled(worker))

    def scored(self, worker: str, loss: float) -> ev.Scored:
        version, (assignment, *_) = self.work[worker]
        return ev.Scored(worker, assignment.shard, assignment.term, assignment.step, version, loss)

    def act(self, worker: str) -> list[ev.Effect]:
        """Carry out the worker's next assignment, and pull after the last."""
        version, assignments = self.work[worker]
        kind, shard, term, step = assignments[0]
        match kind:
            case Kind.STATISTICS:
                event: ev.Event = ev.StatsReceived(worker, shard, term, ROWS)
            case Kind.INITIAL:
                event = ev.Initialised(worker, shard, term)
            case Kind.VALIDATION:
                event = self.scored(worker, self.losses.pop(0))
            case Kind.LOSS:
                event = training_loss(worker, shard, term, step, version)
            case Kind.GRADIENT:
                event = ev.Pushed((GradientHeader(worker, shard, term, step, version, 1, 1.0),))
        del assignments[0]
        effects = self.feed(event)
        if not assignments:
            del self.work[worker]
            effects = effects + self.feed(ev.Pulled(worker))
        return effects

    def until(self, kind: Kind) -> str:
        """Let the workers act until one of them is about to do this; return its name."""
        while self.work:
            for worker in sorted(self.work):
                if self.work[worker][1][0].kind is kind:
                    return worker
            self.act(sorted(self.work)[0])
        raise AssertionError(f"nobody was assigned {kind.name}: {self.engine.waits(self.now)}")

    def finish(self) -> None:
        while self.work and not self.engine.ended:
            self.act(sorted(self.work)[0])
        assert self.engine.phase == "done", self.engine.waits(self.now)

    def validated(self) -> list[tuple[float, int]]:
        """Return the epoch and the version of every validation."""
        return [(effect.epochs, effect.scored.version) for effect in self.effects if isinstance(effect, ev.Validated)]

    def kept(self) -> list[int]:
        return [effect.version for effect in self.effects if isinstance(effect, ev.Keep)]
