"""An engine with honest workers that a test drives one action at a time."""

from __future__ import annotations

import math
from typing import Any

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.events import Assignment, GradientHeader, Kind
from paramserver.v1.paramserver_pb2 import ScoreSums
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.program import program_job
from paramserver.wire.job.schema import Job

LEASE_S = 10.0
ROWS = 8
START = 100.0


def training_loss(worker: str, shard: int, term: int, step: int, version: int, loss: float = 1.0) -> ev.Scored:
    """Return a worker's answer to `Kind.LOSS`."""
    return ev.Scored(worker, shard, term, step, version, 0.0, training=ScoreSums(loss=loss * ROWS, denominator=ROWS))


class Cluster:
    """An engine and honest workers. Each method is one action."""

    def __init__(
        self,
        mode: str = "sync",
        shards: int = 2,
        steps: int = 50,
        staleness: int = 1,
        local_steps: int = 1,
        backup_workers: int = 0,
        **stop: Any,
    ) -> None:
        train = {
            "mode": mode,
            "steps": steps,
            "staleness": staleness,
            "local_steps": local_steps,
            "backup_workers": backup_workers,
        }
        tables = {
            "task": {"use": "anything"},
            "data": {"source": "anywhere", "shards": shards},
            "train": train,
            "stop": stop,
            "server": {"lease_s": LEASE_S},
        }
        self.engine = Engine(Job.from_dict(tables), BUILT_IN)
        self.now = START
        #: What each worker was granted last: (version, assignments).
        self.granted: dict[str, tuple[int, tuple[Assignment, ...]]] = {}
        self.log: list[ev.Effect] = []

    def feed(self, event: ev.Event) -> list[ev.Effect]:
        effects = self.engine.handle(event, self.now)
        self.log += effects
        for effect in effects:
            if isinstance(effect, ev.Grant):
                self.granted[effect.worker] = effect.version, effect.assignments
        return effects

    def join(self, *workers: str, **how: Any) -> None:
        for worker in workers:
            self.feed(ev.Joined(worker, **how))
        for worker in workers:
            self.feed(ev.Pulled(worker))

    def header(self, worker: str, which: int = 0, **change: Any) -> GradientHeader:
        version, assignments = self.granted[worker]
        _, shard, term, step = assignments[which]
        return GradientHeader(worker, shard, term, step, version, 1, 1.0)._replace(**change)

    def finish(self, worker: str, loss: float = 1.0, samples: int = 1) -> list[ev.Effect]:
        """Let the worker do all its assignments and pull again. Return the effects."""
        version, assignments = self.granted.pop(worker, (0, ()))
        effects = []
        for kind, shard, term, step in assignments:
            match kind:
                case Kind.STATISTICS:
                    effects += self.feed(ev.StatsReceived(worker, shard, term, ROWS))
                case Kind.INITIAL:
                    effects += self.feed(ev.Initialised(worker, shard, term))
                case Kind.GRADIENT:
                    header = GradientHeader(worker, shard, term, step, version, samples, loss)
                    effects += self.feed(ev.Pushed((header,)))
                case Kind.LOSS:
                    effects += self.feed(training_loss(worker, shard, term, step, version, loss))
        return effects + self.feed(ev.Pulled(worker))

    def to_training(self) -> None:
        for _ in range(9):
            if self.engine.phase == "train":
                break
            assert self.granted, self.engine.waits(self.now)
            for worker in list(self.granted):
                self.finish(worker)

    def score_result(self) -> ev.End | None:
        """Let the workers compute the final loss if training is over. Return the end of the job."""
        while self.engine.is_finishing and self.granted:
            self.finish(next(iter(self.granted)))
        return self.ended()

    def shards_of(self, worker: str) -> set[int]:
        return self.engine.workers[worker].shards

    def ended(self) -> ev.End | None:
        return next((e for e in self.log if isinstance(e, ev.End)), None)


def training(*workers: str, **how: Any) -> Cluster:
    cluster = Cluster(**how)
    cluster.join(*workers)
    cluster.to_training()
    return cluster


class Ranks(Cluster):
    """The ranks of a program, which report a loss only if a test gives one."""

    def finish(self, worker: str, loss: float = math.nan, samples: int = 1) -> list[ev.Effect]:
        return super().finish(worker, loss, samples)


def program(workers: int, **settings: object) -> Cluster:
    """Return a program in training, by default in `async`, with a worker for each rank that is named by its number."""
    cluster = Ranks()
    cluster.engine = Engine(program_job({"w": (1,)}, {}, workers, True, {"mode": "async", **settings}), BUILT_IN)
    for rank in range(workers):
        cluster.join(str(rank), allowed_shards=frozenset([rank]))
    cluster.finish("0")
    return cluster
