"""Sites: which workers get which shards, what happens if a site is away, and how all sites score the same θ."""

from __future__ import annotations

import re
from collections.abc import Callable
from itertools import permutations
from random import Random
from typing import Any

import pytest

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.events import Assignment, GradientHeader, Kind
from paramserver.server.jobs.durability.continuation import continued_snapshot
from paramserver.snapshots.engine_state import EngineState
from paramserver.snapshots.parameters import Parameters
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1.paramserver_pb2 import ScoreSums
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from tests.support.server.engine import training_loss

ABSENT_S, STUCK_S = 60.0, 2.0
MODES = ("sync", "async", "ssp")
SCORED = {"validation": 0.2, "test": 0.2}
#: The number of validation rows of each site, and of its test rows.
HELD_OUT = {"a": 1, "b": 2, "c": 5}


def make_job(sites: int = 3, data: dict[str, Any] | None = None, stop: Any = None, **train: Any) -> Job:
    """Return a job with two shards for each site, and two steps in an epoch."""
    return Job.from_dict(
        {
            "task": {"use": "model"},
            "data": {
                "source": "rows",
                "sites": sites,
                "shards": 2 * sites,
                "batch_size": 4,
                "batch_of": "shard",
                **(data or {}),
            },
            "optimizer": {"name": train.pop("optimizer", "sgd")},
            "train": {"steps": 6, "staleness": 1, **train},
            "stop": stop or {},
            "server": {"absent_s": ABSENT_S, "stuck_s": STUCK_S},
        }
    )


def falling(_site: str, version: int) -> float:
    return 1 / version


class Federation:
    """An engine and honest workers. The first letter of a worker's name is its site.

    `loss` gives the validation loss of a site at a version. The test loss is the version itself.
    """

    def __init__(self, job: Job, *workers: str, loss: Callable[[str, int], float] = falling) -> None:
        self.job, self.engine, self.loss, self.now = job, Engine(job, BUILT_IN), loss, 100.0
        self.work: dict[str, tuple[int, list[Assignment]]] = {}
        self.effects: list[ev.Effect] = []
        #: The (site, version) of all scores that were sent.
        self.scored: list[tuple[str, int]] = []
        #: Workers that send heartbeats, but do not complete their work.
        self.hanging: set[str] = set()
        self.feed(ev.Tick())
        self.join(*workers)

    def feed(self, event: ev.Event) -> None:
        for effect in self.engine.handle(event, self.now):
            self.effects.append(effect)
            if isinstance(effect, ev.Grant):
                self.work[effect.worker] = effect.version, list(effect.assignments)

    def join(self, *workers: str, rows: str = "", order: str = "") -> None:
        """Let workers connect, and then read their data: by default that of their site, in the usual order."""
        for worker in workers:
            self.feed(ev.Joined(worker, site=worker[0]))
        for worker in workers:
            self.identify(worker, rows, order)

    def identify(self, worker: str, rows: str = "", order: str = "") -> None:
        self.feed(ev.Identified(worker, (rows or worker[0]) + order, rows or worker[0]))
        self.feed(ev.Pulled(worker))

    def join_without_files(self, worker: str) -> None:
        for event in (ev.Joined(worker, site=worker[0]), ev.Pulled(worker), ev.Failed(worker, "no such file", "data")):
            self.feed(event)

    def kill(self, *workers: str) -> None:
        for worker in workers:
            self.work.pop(worker, None)
            self.feed(ev.Left(worker, "its connection broke", True))

    def act(self, worker: str) -> None:
        """Carry out the worker's next assignment, and pull after the last."""
        version, assignments = self.work[worker]
        kind, shard, term, step = assignments.pop(0)
        match kind:
            case Kind.STATISTICS:
                self.feed(ev.StatsReceived(worker, shard, term, 8))
            case Kind.INITIAL:
                self.feed(ev.Initialised(worker, shard, term))
            case Kind.GRADIENT:
                self.feed(ev.Pushed((GradientHeader(worker, shard, term, step, version, 1, 1.0),)))
            case Kind.LOSS:
                self.feed(training_loss(worker, shard, term, step, version))
            case Kind.VALIDATION:
                site, data, rows = worker[0], self.job.data, HELD_OUT[worker[0]]
                validation, test = (
                    ScoreSums(weight=rows, denominator=rows, loss=rows * loss) if is_wanted else None
                    for loss, is_wanted in ((self.loss(site, version), data.validation), (version, data.test))
                )
                self.scored.append((site, version))
                self.feed(ev.Scored(worker, shard, term, step, version, 0.0, (), validation, test))
        if not assignments:
            del self.work[worker]
            self.feed(ev.Pulled(worker))

    def run(self, until: Callable[[], object] = lambda: False, rng: Random | None = None) -> Federation:
        """Let the workers act until a condition holds, or none has work. Without `rng`, the oldest work is first."""
        while (ready := [w for w in self.work if w not in self.hanging]) and not (self.engine.ended or until()):
            self.act(rng.choice(ready) if rng else ready[0])
        return self

    def to_step(self, step: int) -> Federation:
        return self.run(lambda: self.engine.phase == "train" and min(self.engine.clocks) >= step)

    def wait(self, seconds: float, silent: str = "") -> None:
        for _ in range(round(seconds)):
            self.now += 1
            for worker in self.engine.workers.keys() - {silent}:
                self.feed(ev.Heartbeat(worker))
            self.feed(ev.Tick())

    def switch(self, **changes: Any) -> None:
        self.feed(ev.SettingsChanged(self.job.with_changes(changes), changes))

    def state(self) -> EngineState:
        """Return the state of the engine, as it comes back from a file."""
        state = self.engine.state(self.now)
        assert state is not None
        return EngineState.model_validate_json(state.model_dump_json())

    def restart(self, *workers: str, job: Job | None = None) -> None:
        """Restart the server, with another job if one is given."""
        state, self.work = self.state(), {}
        if job is not None:
            parameters = Parameters(*[None] * 3)
            state = continued_snapshot(Snapshot("job", self.job, engine=state, parameters=parameters), job).engine
            self.job = job
        self.engine = Engine.restored(self.job, BUILT_IN, state, self.engine.term, self.now)
        self.join(*workers)

    def all(self, kind: Any) -> list[Any]:
        return [effect for effect in self.effects if isinstance(effect, kind)]

    @property
    def holders(self) -> list[str | None]:
        return [shard.holder for shard in self.engine.shards]

    @property
    def waits(self) -> str:
        return "\n".join(wait.reason for wait in self.engine.waits(self.now))

    @property
    def validations(self) -> dict[int, float]:
        """The validation loss by version."""
        return {each[0].version: each[0].loss for each in self.all(ev.Validated)}


@pytest.mark.parametrize("order", list(permutations("abc")), ids="".join)
def test_the_order_of_arrival_does_not_change_the_shards_of_a_site(order: tuple[str, ...]) -> None:
    sites = Federation(make_job())
    for worker in order:
        assert sites.holders == [None] * 6
        sites.join(worker)
    assert sites.holders == [*"aabbcc"]


def test_sites_with_the_same_name_are_told_apart_by_their_rows() -> None:
    sites = Federation(make_job(2))
    sites.join("a1", rows="y")
    sites.join("a2", rows="x")
    assert sites.holders == ["a2", "a2", "a1", "a1"]
    assert [site.name for site in sites.engine.sites.chosen] == ["a", "a (2)"]


def test_two_workers_with_the_same_rows_are_one_site_and_share_its_shards() -> None:
    sites = Federation(make_job(2), "a1", "a2")
    assert "1 more site (1 of 2 has joined: a; the workers a1 and a2 have the same rows" in sites.waits
    sites.join("b")
    assert sites.holders == ["a1", "a2", "b", "b"]
    sites.to_step(3).kill("a1")
    assert sites.holders == ["a2", "a2", "b", "b"]
    counted = [(c.shard, c.step) for update in sites.run().all(ev.Apply) for c in update.gradients]
    assert counted == [(shard, step) for step in range(6) for shard in range(4)]


def test_a_further_worker_of_a_site_gets_one_of_its_shards_during_training() -> None:
    sites = Federation(make_job(), *"abc").to_step(1)
    sites.join("b2")
    assert sorted(sites.to_step(3).holders) == ["a", "a", "b", "b2", "c", "c"]


@pytest.mark.parametrize("first_is", ["waiting", "silent", "training"])
def test_the_same_rows_in_another_order_never_count_twice(first_is: str) -> None:
    sites = Federation(make_job(2), *("ac" if first_is == "training" else "a")).to_step(1)
    sites.wait(20 * (first_is == "silent"), silent="a")
    sites.join("b", rows="a", order="reversed")
    sites.wait(1)
    (barred,) = sites.all(ev.BarWorker)
    assert barred.worker == "b"
    assert "the same rows as site a, but in another order" in barred.reason
    assert "b" not in sites.holders


def test_a_job_that_waits_for_sites_says_why_a_worker_is_not_one() -> None:
    sites = Federation(make_job(2), "a")
    sites.join("b", rows="a", order="reversed")
    assert "1 of 2 has joined: a; b failed: it has the same rows as site a" in sites.waits
    sites.kill("b")
    sites.feed(ev.Joined("plain", failure="start it with --site"))
    assert "worker plain failed: start it with --site" in sites.waits


@pytest.mark.parametrize("order", list(permutations("abc")), ids="".join)
def test_too_many_sites_fail_the_job_whichever_reads_fastest(order: tuple[str, ...]) -> None:
    engine = Federation(make_job(2), *order).engine
    assert (engine.phase, engine.failure) == ("failed", "job")
    assert "sites = 2, but 3 sites with different data have joined: a, b, c. Set sites=3" in engine.reason


def test_a_further_site_that_comes_late_is_refused_with_a_note_in_the_result() -> None:
    sites = Federation(make_job(2), "b", "c").to_step(1)
    sites.join("a")
    assert "train a new job with sites=3" in sites.all(ev.BarWorker)[0].reason
    assert "site a" in sites.all(ev.Warn)[0].text
    assert (sites.run().engine.phase, sites.holders) == ("done", [*"bbcc"])


def test_a_site_that_fails_at_the_start_ends_the_job_once_no_other_site_is_expected() -> None:
    sites = Federation(make_job(), "a")
    sites.join_without_files("b")
    assert "b failed: no such file" in sites.waits
    sites.join("c")
    assert (sites.engine.phase, sites.engine.failure) == ("failed", "data")
    assert sites.engine.reason == "site b: no such file"


def test_a_failed_worker_of_a_site_that_has_another_does_not_count_as_a_site() -> None:
    sites = Federation(make_job(2), "a1")
    sites.join_without_files("a2")
    sites.join("b")
    assert sites.run().engine.phase == "done"


@pytest.mark.parametrize(("backups", "step"), [(0, 2), (1, None)], ids=["in training", "in the statistics"])
def test_a_site_whose_last_worker_fails_ends_the_job_that_needs_it(backups: int, step: int | None) -> None:
    sites = Federation(make_job(backup_workers=backups), "a", "b1", "b2", "c")
    if step:
        sites.to_step(step)
    sites.feed(ev.Failed("b1", "no memory"))
    assert not sites.engine.ended
    sites.feed(ev.Failed("b2", "a bad row", "data"))
    assert (sites.engine.phase, sites.engine.reason) == ("failed", "site b, worker b2: a bad row")


def test_a_site_that_returns_without_its_rows_is_told_so_and_can_try_again() -> None:
    sites = Federation(make_job(), *"abc").to_step(2)
    sites.kill("b")
    sites.join_without_files("b")
    assert "waits for site b to come back (worker b failed: no such file)" in sites.run().waits
    sites.join("b", rows="other")
    assert "worker b failed: its data has changed since site b began the job" in sites.waits
    sites.join("b")
    assert sites.run().engine.phase == "done"


def test_a_restarted_server_recognises_each_site_without_waiting_for_the_others() -> None:
    sites = Federation(make_job(), *"abc").to_step(2)
    sites.restart("c2")
    assert sites.holders == [None] * 4 + ["c2"] * 2
    sites.join("d")
    assert [each.worker for each in sites.all(ev.BarWorker)] == ["d"]
    sites.join("x", rows="a")
    assert re.findall("site (.) to come back", sites.run().waits) == ["b"]
    sites.join("b")
    assert (sites.run().engine.phase, sites.holders) == ("done", ["x", "x", "b", "b", "c2", "c2"])


@pytest.mark.parametrize("seed", range(5))
def test_a_round_with_a_backup_worker_closes_as_soon_as_all_sites_but_one_are_complete(seed: int) -> None:
    sites = Federation(make_job(backup_workers=1, steps=30), *"abc").run(rng=Random(seed))
    rounds = [{c.shard for c in update.gradients} for update in sites.all(ev.Apply)]
    assert [sum({first, first + 1} <= shards for first in (0, 2, 4)) for shards in rounds] == [2] * 30
    assert set.union(*rounds) == set(range(6))


@pytest.mark.parametrize("step", [1, 2, 6], ids=["step", "validation", "last validation"])
@pytest.mark.parametrize("gone", ["b", "ab"])
def test_a_site_that_is_gone_is_named_with_a_way_to_continue_that_works(step: int, gone: str) -> None:
    sites = Federation(make_job(data=SCORED), *"abc").to_step(step)
    sites.kill(*gone)
    sites.run().wait(ABSENT_S - 1)
    assert re.findall("site (.) to come back; the job fails", sites.run().waits) == [*gone]
    (backups,) = set(re.findall(r"--backup-workers (\d)", sites.waits))
    sites.switch(backup_workers=int(backups))
    assert "fails" not in sites.waits
    sites.wait(2)
    assert sites.run().engine.phase == "done"
    assert any("site b was away" in note.text for note in sites.all(ev.Warn))


@pytest.mark.parametrize("job", [make_job(mode="async"), make_job(data={"batch_size": 0}, optimizer="lbfgs")])
def test_backup_workers_are_not_suggested_to_a_job_that_cannot_have_them(job: Job) -> None:
    sites = Federation(job, *"abc").to_step(1)
    sites.kill("b")
    assert sites.run().waits.endswith("To continue without it, stop this job and train a new job with sites=2")


def assert_fails_when_announced(sites: Federation, seconds: float) -> None:
    assert min(map(float, re.findall(r"the job fails if [^,]*, in ([\d.]+) s", sites.waits))) == seconds
    sites.wait(seconds - 1)
    assert not sites.run().engine.ended
    sites.wait(1)
    assert sites.engine.phase == "failed"


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("step", [1, 2, 6], ids=["step", "validation", "last validation"])
def test_a_job_without_a_site_fails_at_the_announced_time(mode: str, step: int) -> None:
    sites = Federation(make_job(data=SCORED, mode=mode), *"abc").to_step(step)
    sites.kill("b")
    assert_fails_when_announced(sites.run(), ABSENT_S)
    assert "for site b to come back. To continue without it, train a new job with sites=2" in sites.engine.reason


def test_a_job_whose_sites_never_join_fails_at_the_announced_time() -> None:
    sites = Federation(make_job(), "a")
    assert_fails_when_announced(sites, ABSENT_S)
    assert "2 more sites (1 of 3 has joined: a)" in sites.engine.reason


def test_a_job_that_has_long_done_without_one_site_gives_a_second_the_full_time_to_return() -> None:
    sites = Federation(make_job(backup_workers=1), *"abc").to_step(1)
    sites.kill("a")
    sites.now += 2 * ABSENT_S
    sites.to_step(3).kill("b")
    assert "--backup-workers 2" in sites.run().waits
    assert_fails_when_announced(sites, ABSENT_S)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("seed", range(10))
def test_all_sites_score_the_same_theta_once_in_each_epoch_and_training_resumes(mode: str, seed: int) -> None:
    def loss(site: str, version: int) -> float:
        return HELD_OUT[site] + 1 / version

    sites = Federation(make_job(data=SCORED, mode=mode), "a", "b1", "b2", "c", loss=loss).run(rng=Random(seed))
    assert (sites.engine.phase, sites.engine.clocks) == ("done", [6] * 6)
    versions = list(sites.validations)
    assert [each[0].step // 2 for each in sites.all(ev.Validated)] == [1, 2, 3]
    assert sorted(sites.scored) == [(site, version) for site in "abc" for version in versions]
    assert sites.validations == pytest.approx({version: (1 + 4 + 25) / 8 + 1 / version for version in versions})
    current = 0
    for effect in sites.all((ev.Apply, ev.Keep)):
        current += isinstance(effect, ev.Apply)
        assert effect.version == current, "the θ that is kept is the one that was scored"
    assert sites.engine.test_scores == {"loss": sites.engine.version}


def test_before_a_validation_the_job_waits_for_the_worker_whose_gradient_is_on_its_way() -> None:
    sites = Federation(make_job(data=SCORED, mode="async", staleness=6), *"abc").to_step(0)
    while sites.engine.clocks[0] < 3:
        sites.act("a")
    sites.hanging = {"a"}
    assert [wait.worker for wait in sites.run().engine.waits(sites.now)] == ["a"]
    assert not sites.scored
    sites.hanging = set()
    assert sites.run().engine.phase == "done"


@pytest.mark.parametrize(("mode", "key"), [("sync", "backup_workers"), ("ssp", "staleness"), ("async", "max_delay")])
def test_a_validation_survives_a_switch_of_the_policy(mode: str, key: str) -> None:
    sites = Federation(make_job(data=SCORED, mode=mode), *"abc")
    sites.run(lambda: sites.scored).switch(**{key: 1})
    assert (sites.run().engine.phase, len(sites.validations)) == ("done", 3)
    assert not sites.all(ev.Warn)


@pytest.mark.parametrize("mode", MODES)
def test_early_stopping_follows_the_loss_of_all_sites_and_gives_the_test_scores_of_the_best_theta(mode: str) -> None:
    def loss(site: str, version: int) -> float:
        """The first site always improves. The largest one is best after the second epoch."""
        return abs(version // (2 if mode == "sync" else 12) - 2) if site == "c" else 1 / version

    job = make_job(data=SCORED, stop={"early_stopping": 2}, mode=mode, steps=20)
    sites = Federation(job, *"abc", loss=loss).run()
    _, best, _, last = sites.validations
    assert (sites.engine.cause, sites.engine.version, sites.all(ev.Keep)[-1].version) == ("validation", last, best)
    assert sites.engine.test_scores == {"loss": best}


def test_a_validation_waits_for_a_site_that_is_away() -> None:
    sites = Federation(make_job(data=SCORED), *"abc").to_step(2)
    sites.kill("b")
    assert "the validation before step 2 waits for site b" in sites.run().waits
    assert (sites.engine.version, sites.validations) == (2, {})
    sites.join("b")
    assert list(sites.run().validations) == [2, 4, 6]


def test_with_a_backup_worker_a_validation_waits_for_a_slow_site_but_not_for_one_that_hangs() -> None:
    sites = Federation(make_job(data=SCORED, backup_workers=1), *"abc").to_step(2)
    sites.hanging = {"b"}
    sites.run().wait(10 * STUCK_S - 1)
    assert not sites.validations
    sites.wait(1)
    assert sites.run().engine.phase == "done"
    assert "site b was away" in sites.all(ev.Warn)[0].text


def test_a_site_is_not_left_out_of_a_validation_while_it_has_another_worker() -> None:
    sites = Federation(make_job(data=SCORED, backup_workers=1), "a", "b1", "b2", "c").to_step(2)
    sites.hanging = {"b1"}
    sites.run().wait(11, silent="b1")
    sites.run()
    assert ("b", 2) in sites.scored
    assert not sites.all(ev.Warn)


@pytest.mark.parametrize(("change", "best"), [(1, 2), (-1, 6)], ids=["worse", "better"])
@pytest.mark.parametrize("away", ["a", "c"], ids=["easy site", "hard site"])
def test_a_validation_without_a_site_is_compared_on_the_other_sites(change: int, best: int, away: str) -> None:
    def loss(site: str, version: int) -> float:
        return 100 * HELD_OUT[site] + change * version

    sites = Federation(make_job(data=SCORED, backup_workers=1), *"abc", loss=loss).to_step(3)
    sites.kill(away)
    sites.run().wait(1)
    sites.to_step(5).restart(*"abc")
    assert sites.run().engine.phase == "done"
    assert (away, 4) not in sites.scored
    assert [each.version for each in sites.all(ev.Keep)] == list(range(2, best + 1, 2))


def test_scores_without_the_sums_of_a_site_are_refused() -> None:
    sites = Federation(make_job(data=SCORED), *"abc").to_step(2)
    sites.hanging = {"b"}
    version, ((_, *name),) = sites.run(lambda: "b" in sites.work and len(sites.scored) == 2).work["b"]
    sites.feed(ev.Scored("b", *name, version, 0.5))
    assert not sites.validations
    assert sites.all(ev.Refuse)[-1].code is ev.Code.INVALID


@pytest.mark.parametrize("mode", MODES)
def test_test_data_alone_is_scored_once_at_the_end(mode: str) -> None:
    sites = Federation(make_job(data={"test": 0.2}, mode=mode), *"abc").run(rng=Random(0))
    version = 6 if mode == "sync" else 36
    assert sorted(sites.scored) == [(site, version) for site in "abc"]
    assert (sites.engine.phase, sites.engine.test_scores) == ("done", {"loss": version})
    assert not sites.all((ev.Keep, ev.Validated))


def test_a_stopped_job_has_no_test_scores_of_another_theta() -> None:
    sites = Federation(make_job(data={"test": 0.2}), *"abc").run()
    sites.restart(*"abc", job=make_job(data={"test": 0.2}, steps=9))
    sites.to_step(7).feed(ev.StopRequested("asked to"))
    assert sites.engine.test_scores == {}


@pytest.mark.parametrize("scored_before", [0, 1])
def test_a_line_search_is_scored_where_it_has_settled(scored_before: int) -> None:
    job = make_job(data=SCORED | {"batch_size": 0}, stop={"max_seconds": 1}, optimizer="lbfgs")
    sites = Federation(job, *"abc", loss=lambda _, version: version).to_step(3)
    sites.run(lambda: len(sites.scored) == 6 + scored_before).wait(1)
    (settled,) = sites.run().all(ev.Settle)
    assert list(sites.validations) == [1, 2, settled.version]
    assert sorted(site for site, version in sites.scored if version == settled.version) == [*"abc"]
    assert (sites.engine.cause, sites.engine.test_scores) == ("time", {"loss": settled.version})


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("scores", [1, 3, 8])
def test_a_restarted_server_repeats_only_a_validation_that_was_incomplete(mode: str, scores: int) -> None:
    sites = Federation(make_job(data=SCORED, mode=mode), *"abc")
    sites.run(lambda: len(sites.scored) == scores).restart(*"cba")
    assert [each[0].step // 2 for each in sites.run().all(ev.Validated)] == [1, 2, 3]
    assert len(sites.scored) == 9 + scores % 3
    sites.restart()
    assert (sites.engine.phase, sites.engine.test_scores) == ("done", {"loss": sites.engine.version})


@pytest.mark.parametrize("data", [SCORED, {"test": 0.2}], ids=["validation", "test"])
@pytest.mark.parametrize("steps", [3, 4])
def test_a_job_that_is_made_longer_ends_like_one_that_was_long_from_the_start(data: Any, steps: int) -> None:
    def loss(_site: str, version: int) -> float:
        """Only the job that ends after three steps scores the best θ."""
        return abs(version - 3.1)

    long = make_job(data=data, steps=8)
    sites = Federation(make_job(data=data, steps=steps), *"abc", loss=loss).run()
    sites.restart(*"cab", job=long)
    sites.run()
    expected = Federation(long, *"abc", loss=loss).run()
    assert sites.state().validation == expected.state().validation
    assert sites.engine.test_scores == {"loss": 4 if "validation" in data else 8}
