"""A step that kills its workers ends the job, and workers that die at random do not."""

from __future__ import annotations

from random import Random

import pytest

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.events import Assignment, GradientHeader, Kind
from paramserver.server.engine.health.failures import MAX_DEATHS
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job


class Fleet:
    """Workers of an engine that are replaced whenever they die."""

    def __init__(self, workers: int, shards: int = 4, steps: int = 1000, **data: object) -> None:
        tables = {"task": {"use": "x"}, "data": {"source": "x", "shards": shards, **data}, "train": {"steps": steps}}
        self.engine = Engine(Job.from_dict(tables), BUILT_IN)
        self.now = 100.0
        self.started = 0
        self.work: dict[str, list[Assignment]] = {}
        self.version: dict[str, int] = {}
        for _ in range(workers):
            self.start()

    def feed(self, event: ev.Event) -> None:
        for effect in self.engine.handle(event, self.now):
            if isinstance(effect, ev.Grant):
                self.work[effect.worker], self.version[effect.worker] = list(effect.assignments), effect.version

    def start(self) -> None:
        self.started += 1
        self.feed(ev.Joined(f"w{self.started}"))
        self.feed(ev.Pulled(f"w{self.started}"))

    def die(self, worker: str, died: bool = True) -> None:
        self.work.pop(worker, None)
        self.feed(ev.Left(worker, "its connection broke", died))
        self.start()

    def act(self, worker: str) -> None:
        """The worker completes its next assignment."""
        kind, shard, term, step = self.work[worker].pop(0)
        match kind:
            case Kind.STATISTICS:
                self.feed(ev.StatsReceived(worker, shard, term, 8))
            case Kind.INITIAL:
                self.feed(ev.Initialised(worker, shard, term))
            case Kind.VALIDATION:
                self.feed(ev.Scored(worker, shard, term, step, self.version[worker], 1.0))
            case Kind.GRADIENT:
                self.feed(ev.Pushed((GradientHeader(worker, shard, term, step, self.version[worker], 1, 1.0),)))
        if not self.work[worker]:
            del self.work[worker]
            self.feed(ev.Pulled(worker))

    def train_with_poison(self, kind: Kind, shard: int, step: int, died: bool = True, limit: int = 1000) -> int:
        """Train until the end or for `limit` turns; one assignment kills its workers. Return how many died."""
        deaths = 0
        for _ in range(limit):
            if self.engine.ended:
                break
            worker = min(self.work)
            next_one = self.work[worker][0]
            if (next_one.kind, next_one.shard, next_one.step) == (kind, shard, step):
                self.die(worker, died)
                deaths += 1
            else:
                self.act(worker)
        return deaths


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize(
    ("kind", "shard", "step", "what"),
    [
        (Kind.STATISTICS, 2, 0, "the statistics step of shard 2"),
        (Kind.INITIAL, 0, 0, "the first θ of shard 0"),
        (Kind.GRADIENT, 3, 5, "step 5 of shard 3"),
        (Kind.VALIDATION, 0, 2, "the validation before step 2 of shard 0"),
    ],
)
def test_a_step_that_kills_its_workers_ends_the_job(kind: Kind, shard: int, step: int, what: str, workers: int) -> None:
    fleet = Fleet(workers, validation="x", validate_every=1)
    deaths = fleet.train_with_poison(kind, shard, step)
    assert fleet.engine.phase == "failed"
    assert deaths == MAX_DEATHS
    assert f"{MAX_DEATHS} workers in a row died at {what}, the last was worker w" in fleet.engine.reason
    assert "its connection broke" in fleet.engine.reason


def test_a_job_without_workers_says_at_which_step_the_last_ones_died() -> None:
    fleet = Fleet(3)
    while fleet.engine.phase != "train" or min(fleet.engine.clocks) < 1:
        fleet.act(min(fleet.work))

    def reason() -> str:
        return fleet.engine.waits(fleet.now)[0].reason

    fleet.feed(ev.Left("w3", "it was stopped", died=False))
    for worker in ("w1", "w2"):
        fleet.feed(ev.Left(worker, "its connection broke", died=True))
    assert (
        "waits for a worker to join (w1 and w2 were lost at step 1); the job fails if that does not happen" in reason()
    )
    # A worker that comes back is no longer lost.
    fleet.feed(ev.Joined("w2"))
    fleet.feed(ev.Left("w2", "it was stopped", died=False))
    assert "(w1 was lost at step 1)" in reason()


def test_workers_that_leave_cleanly_do_not_count_as_dead() -> None:
    fleet = Fleet(2)
    assert fleet.train_with_poison(Kind.GRADIENT, 3, 5, died=False) > 2 * MAX_DEATHS
    assert not fleet.engine.ended


def fall_silent(fleet: Fleet, silent_s: float, returns: bool) -> None:
    """The worker that has work loses its lease. Then it returns, or another worker starts."""
    worker, _ = fleet.work.popitem()
    fleet.now += silent_s
    fleet.feed(ev.Tick())
    assert not fleet.engine.workers[worker].alive
    if returns:
        fleet.feed(ev.Pulled(worker))
    else:
        fleet.start()


def training_fleet() -> Fleet:
    fleet = Fleet(1)
    while fleet.engine.phase != "train":
        fleet.act(min(fleet.work))
    return fleet


def test_a_worker_that_returns_from_silence_has_not_died() -> None:
    fleet = training_fleet()
    for _ in range(2 * MAX_DEATHS):
        fall_silent(fleet, fleet.engine.job.server.lease_s + 1, returns=True)
        assert not fleet.engine.ended, fleet.engine.reason
    fleet.die("w1")
    assert not fleet.engine.ended, fleet.engine.reason


@pytest.mark.parametrize("returns", [False, True])
def test_a_step_at_which_workers_always_fall_silent_ends_the_job(returns: bool) -> None:
    fleet = training_fleet()
    for _ in range(MAX_DEATHS):
        assert not fleet.engine.ended
        fall_silent(fleet, fleet.engine.job.server.absent_s / 2, returns)
    assert fleet.engine.phase == "failed"
    assert fleet.engine.reason.startswith(f"workers fell silent {MAX_DEATHS} times in a row at step 0 of shard 0")
    assert "server.lease_s" in fleet.engine.reason


def test_silences_at_different_steps_do_not_add_up() -> None:
    fleet = training_fleet()
    for step in range(2 * MAX_DEATHS):
        fall_silent(fleet, fleet.engine.job.server.absent_s / 2, returns=True)
        while min(fleet.engine.clocks) == step:
            fleet.act("w1")
    assert not fleet.engine.ended


@pytest.mark.parametrize("seed", range(5))
def test_workers_that_die_at_random_do_not_end_the_job(seed: int) -> None:
    """Every third assignment ends with a death, thirty times as many as the limit."""
    fleet, chance, deaths = Fleet(3), Random(seed), 0
    while deaths < 30 * MAX_DEATHS:
        worker = chance.choice(sorted(fleet.work))
        if chance.random() < 1 / 3:
            fleet.die(worker)
            deaths += 1
        else:
            fleet.act(worker)
        assert not fleet.engine.ended, fleet.engine.reason


def test_a_final_loss_that_kills_its_workers_does_not_fail_the_job() -> None:
    fleet = Fleet(1, shards=1, steps=2)
    while not fleet.engine.is_finishing:
        fleet.act("w1")
    for _ in range(MAX_DEATHS):
        assert not fleet.engine.ended
        fleet.die(f"w{fleet.started}")
    assert (fleet.engine.phase, fleet.engine.version, fleet.engine.is_loss_recent) == ("done", 2, True)
