"""The engine's deadlines adapt to the step time and the kind of failure, and expire when announced."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.server.engine import events as ev
from paramserver.server.engine.deadlines import HEARTBEATS_PER_LEASE, SHORTEST_HEARTBEAT_S, STUCK_FACTOR, Deadlines
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.events import Assignment, GradientHeader, Kind
from paramserver.server.engine.health.activities import why_they_wait
from paramserver.server.engine.leases import MAX_DEPARTED_WORKERS, WorkerState
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job, ServerSection

LEASE_S, STUCK_S, ABSENT_S = 12.0, 5.0, 100.0
START = 1000.0


class Cluster:
    """An engine in training, and workers that are driven turn by turn."""

    def __init__(self, *workers: ev.Joined, shards: int = 2, **train: object) -> None:
        tables = {
            "task": {"use": "anything"},
            "data": {"source": "anywhere", "shards": shards},
            "train": {"steps": 1000, **train},
            "server": {"lease_s": LEASE_S, "stuck_s": STUCK_S, "absent_s": ABSENT_S, "balance": "processes"},
        }
        self.engine = Engine(Job.from_dict(tables), BUILT_IN)
        self.now = START
        self.work: dict[str, tuple[int, tuple[Assignment, ...]]] = {}
        self.log: list[ev.Effect] = []
        self.feed(ev.Tick())
        for worker in workers:
            self.feed(worker)
        for worker in workers:
            self.feed(ev.Pulled(worker.worker))
        while self.work and self.engine.phase != "train":
            for name in list(self.work):
                self.turn(name)

    def feed(self, event: ev.Event) -> list[ev.Effect]:
        effects = self.engine.handle(event, self.now)
        self.log += effects
        for effect in effects:
            if isinstance(effect, ev.Grant):
                self.work[effect.worker] = effect.version, effect.assignments
        return effects

    def turn(self, worker: str, took_s: float = 0.0) -> list[ev.Effect]:
        """Let the worker compute all its assignments in the given time, then push and pull."""
        self.now += took_s
        version, assignments = self.work.pop(worker)
        effects = []
        for kind, shard, term, step in assignments:
            match kind:
                case Kind.STATISTICS:
                    effects += self.feed(ev.StatsReceived(worker, shard, term, 10))
                case Kind.INITIAL:
                    effects += self.feed(ev.Initialised(worker, shard, term))
                case Kind.GRADIENT:
                    effects += self.feed(ev.Pushed((GradientHeader(worker, shard, term, step, version, 1, 1.0),)))
        return effects + self.feed(ev.Pulled(worker))

    def wait_until_deadline(self, *heard: str) -> list[ev.Effect]:
        """Let time pass to the engine's next deadline; `heard` send heartbeats all the while."""
        deadline = self.engine.next_deadline()
        assert deadline < math.inf
        self.now = max(self.now, deadline)
        for worker in heard:
            self.feed(ev.Heartbeat(worker))
        return self.feed(ev.Tick())

    def wait_for(self, worker: str, *heard: str, limit_s: float) -> ev.Revoke:
        """Wait for a worker to lose a lease."""
        end = self.now + limit_s
        while self.now <= end:
            for effect in self.wait_until_deadline(*heard):
                if isinstance(effect, ev.Revoke) and effect.worker == worker:
                    return effect
        raise AssertionError(f"{worker} kept its leases for {limit_s} s: {self.engine.waits(self.now)}")

    def holders(self) -> list[str | None]:
        return [shard.holder for shard in self.engine.shards]

    def ended(self) -> ev.End | None:
        return next((e for e in self.log if isinstance(e, ev.End)), None)


def joins(*names: str) -> list[ev.Joined]:
    return [ev.Joined(name) for name in names]


def worker(step_s: float = 0.0, heartbeat_s: float = 1.0, assigned: int = 1) -> WorkerState:
    return WorkerState(None, 1, START, heartbeat_s, START, step_s=step_s, assignment_count=assigned)


@given(st.lists(st.floats(1e-6, 1e4), min_size=1, max_size=5), st.floats(0.1, 100))
def test_the_heartbeat_interval_follows_the_slowest_step_within_its_bounds(turns: list[float], lease_s: float) -> None:
    deadlines = Deadlines(ServerSection(lease_s=lease_s))
    longest = lease_s / HEARTBEATS_PER_LEASE
    assert deadlines.heartbeat_s == deadlines.longest_heartbeat_s == longest
    deadlines.measure([worker(turn) for turn in turns], START)
    assert min(SHORTEST_HEARTBEAT_S, longest) <= deadlines.heartbeat_s <= longest
    assert deadlines.heartbeat_s >= min(max(turns), longest)
    assert deadlines.heartbeat_s <= max(SHORTEST_HEARTBEAT_S, 2 * max(turns))
    silence = deadlines.silence_timeout_s(worker(heartbeat_s=deadlines.heartbeat_s))
    assert silence == pytest.approx(min(lease_s, HEARTBEATS_PER_LEASE * deadlines.heartbeat_s))


def test_the_step_time_ignores_dead_workers_and_is_kept_when_no_worker_is_left() -> None:
    deadlines = Deadlines(ServerSection())
    slow, fast = worker(2.0), worker(0.001)
    deadlines.measure([slow, fast], START)
    assert (deadlines.step_s, deadlines.heartbeat_s) == (2.0, 2.0)
    slow.alive = False
    deadlines.measure([slow, fast], START)
    assert (deadlines.step_s, deadlines.heartbeat_s) == (0.001, SHORTEST_HEARTBEAT_S)
    deadlines.measure([], START)
    assert deadlines.step_s == 0.001


def test_the_deadline_of_a_turn_grows_with_the_assignments_and_the_step_time_of_the_worker() -> None:
    deadlines = Deadlines(ServerSection(stuck_s=STUCK_S))
    assert deadlines.compute_timeout_s(worker()) == STUCK_FACTOR * STUCK_S, "nothing is known yet"
    deadlines.measure([worker(0.001)], START)
    assert deadlines.compute_timeout_s(worker(0.001)) == STUCK_S
    deadlines.measure([worker(2.0)], START)
    assert deadlines.compute_timeout_s(worker(2.0, assigned=3)) == STUCK_FACTOR * 2.0 * 3
    assert deadlines.compute_timeout_s(worker(7.0)) == STUCK_FACTOR * 7.0, "a worker that is always slow is not stuck"


def test_a_worker_gets_a_shorter_heartbeat_interval_once_its_step_time_is_known() -> None:
    cluster = Cluster(*joins("a", "b"))
    for _ in range(2):
        cluster.turn("a", 0.01)
        cluster.turn("b", 0.01)
    assert all(grant.heartbeat_s is None for grant in cluster.log if isinstance(grant, ev.Grant))
    cluster.feed(ev.Tick())
    cluster.turn("a", 0.01)
    told = [e.heartbeat_s for e in cluster.turn("b", 0.01) if isinstance(e, ev.Grant)]
    assert told == [SHORTEST_HEARTBEAT_S, SHORTEST_HEARTBEAT_S]
    cluster.turn("a", 0.01)
    told = [e.heartbeat_s for e in cluster.turn("b", 0.01) if isinstance(e, ev.Grant)]
    assert told == [None, None], "what has not changed is not told again"


def test_silence_is_noticed_after_three_adaptive_heartbeats() -> None:
    cluster = Cluster(*joins("a", "b"))
    for _ in range(3):
        cluster.turn("a", 0.01)
        cluster.turn("b", 0.01)
        cluster.feed(ev.Tick())
    silent_since = cluster.now
    revoked = cluster.wait_for("a", "b", limit_s=LEASE_S)
    assert cluster.now - silent_since <= 3 * SHORTEST_HEARTBEAT_S + 0.01
    assert "a lease ends after 1.375 s" in revoked.reason
    assert cluster.holders() == ["b", "b"]


def test_a_worker_that_only_sends_heartbeats_is_replaced_and_gets_work_again_when_it_asks() -> None:
    cluster = Cluster(*joins("stuck", "b"))
    cluster.turn("b", 0.1)
    cluster.feed(ev.Tick())
    (wait,) = cluster.engine.waits(cluster.now)
    assert (wait.shard, wait.worker, wait.then) == (
        0,
        "stuck",
        "another worker takes the shard over if it pushes nothing",
    )
    assert wait.due_s == pytest.approx(STUCK_S - 0.1)
    since = cluster.now - 0.1
    revoked = cluster.wait_for("stuck", "stuck", "b", limit_s=3 * STUCK_S)
    assert STUCK_S <= cluster.now - since <= STUCK_S + 1.0
    assert "worker stuck is stuck: it has computed for" in revoked.reason
    assert cluster.holders() == ["b", "b"]
    # Heartbeats do not count as progress.
    cluster.feed(ev.Heartbeat("stuck"))
    for _ in range(3):
        cluster.turn("b", 0.1)
    assert cluster.holders() == ["b", "b"]
    cluster.turn("stuck")
    cluster.turn("b", 0.1)
    assert sorted(filter(None, cluster.holders())) == ["b", "stuck"]


def test_a_worker_that_never_asks_for_work_is_replaced_too() -> None:
    cluster = Cluster(*joins("b"))
    cluster.turn("b", 0.1)
    cluster.feed(ev.Joined("mute"))
    cluster.turn("b", 0.1)
    cluster.turn("b", 0.1)
    assert "mute" in cluster.holders()
    cluster.wait_for("mute", "mute", "b", limit_s=3 * STUCK_S)
    assert cluster.holders() == ["b", "b"]


def test_a_worker_that_takes_over_a_shard_gets_time_to_read_it() -> None:
    cluster = Cluster(*joins("a", "b", "c"), shards=3)
    for _ in range(3):
        for name in "abc":
            cluster.turn(name, 0.1)
    cluster.feed(ev.Left("a", "killed"))
    cluster.turn("b", 0.1)
    cluster.turn("c", 0.1)
    holders = cluster.holders()
    reader = holders[0]
    assert reader is not None
    end = cluster.now + 9 * STUCK_S
    while cluster.now < end:
        cluster.wait_until_deadline("b", "c")
    assert cluster.holders() == holders
    assert cluster.wait_for(reader, "b", "c", limit_s=2 * STUCK_S).shard == 0


def test_a_worker_is_not_declared_stuck_if_no_other_could_replace_it() -> None:
    cluster = Cluster(*joins("alone"))
    cluster.turn("alone", 0.1)
    for _ in range(int(10 * STUCK_S)):
        cluster.wait_until_deadline("alone")
    assert cluster.holders() == ["alone", "alone"]
    assert {wait.then for wait in cluster.engine.waits(cluster.now)} == {
        "no other worker can take it over, and the job fails if it does not finish"
    }
    cluster = Cluster(*joins("a", "b"))
    cluster.turn("a", 0.1)
    cluster.turn("b", 0.1)
    for _ in range(int(10 * STUCK_S)):
        cluster.wait_until_deadline("a", "b")
    assert cluster.holders() == ["a", "b"], "both are late, and neither is better than the other"


@pytest.mark.parametrize("names", ["a", "ab"])
def test_a_step_that_hangs_on_every_worker_fails_the_job_at_the_announced_time(names: str) -> None:
    cluster = Cluster(*joins(*names))
    for name in names:
        cluster.turn(name, 0.1)
    cluster.feed(ev.Tick())
    due = max(cluster.now + (wait.due_s or 0) for wait in cluster.engine.waits(cluster.now))
    while cluster.ended() is None:
        cluster.wait_until_deadline(*names)
        assert cluster.now <= due + ABSENT_S
    end = cluster.ended()
    assert end is not None
    assert end.status == "failed"
    assert "worker a has computed shard 0 for 10" in end.reason
    assert "it probably hangs" in end.reason


def test_with_a_backup_worker_a_worker_that_hangs_does_not_end_the_job() -> None:
    cluster = Cluster(ev.Joined("a", frozenset({0})), ev.Joined("b", frozenset({1})), backup_workers=1)
    end = cluster.now + 3 * ABSENT_S
    while cluster.now < end:
        cluster.turn("a", 1.0)
        cluster.feed(ev.Heartbeat("b"))
        cluster.feed(ev.Tick())
    assert cluster.ended() is None


def test_a_long_step_is_not_stuck_if_all_steps_are_long() -> None:
    cluster = Cluster(*joins("slow", "fast"))
    cluster.turn("fast", 0.1)
    cluster.turn("slow", 4 * STUCK_S)
    cluster.turn("fast", 0.1)
    end = cluster.now + 10 * STUCK_S
    while cluster.now < end:
        cluster.wait_until_deadline("slow", "fast")
    assert "slow" in cluster.holders()


def test_a_late_push_updates_the_step_time_so_a_slow_worker_is_not_replaced_forever() -> None:
    cluster = Cluster(*joins("slow", "fast"))
    cluster.turn("fast", 0.1)
    since = cluster.now
    cluster.wait_for("slow", "slow", "fast", limit_s=3 * STUCK_S)
    cluster.turn("slow", since + 4 * STUCK_S - cluster.now)
    cluster.turn("fast", 0.1)
    assert "slow" in cluster.holders()
    end = cluster.now + 10 * STUCK_S
    while cluster.now < end:
        assert not any(isinstance(e, ev.Revoke) for e in cluster.wait_until_deadline("slow", "fast"))


def test_a_shard_that_only_failed_workers_may_read_ends_the_job_with_the_reason() -> None:
    cluster = Cluster(ev.Joined("a", frozenset({0})), ev.Joined("p", frozenset({1})))
    cluster.feed(ev.Failed("p", "its disk is gone"))
    end = cluster.ended()
    assert end is not None
    assert end.status == "failed"
    assert end.reason == "every worker that can read shard 1 has failed; worker p: its disk is gone"


def test_a_shard_does_not_fail_the_job_while_a_worker_that_can_read_it_is_away() -> None:
    cluster = Cluster(*joins("a", "b"), ev.Joined("c", frozenset({1})))
    cluster.feed(ev.Failed("b", "no memory"))
    assert cluster.ended() is None
    cluster = Cluster(ev.Joined("a", frozenset({0})), *joins("b"), ev.Joined("c", frozenset({1})))
    cluster.feed(ev.Left("b", "its connection broke"))
    cluster.feed(ev.Failed("c", "no memory"))
    assert cluster.ended() is None, "b may come back"


def test_with_a_backup_worker_rounds_continue_without_an_unreadable_shard() -> None:
    cluster = Cluster(ev.Joined("a", frozenset({0})), ev.Joined("p", frozenset({1})), backup_workers=1)
    cluster.feed(ev.Failed("p", "its disk is gone"))
    assert cluster.ended() is None
    cluster.turn("a", 0.1)
    assert cluster.engine.version == 1


@pytest.mark.parametrize("workers", [0, 1])
def test_a_shard_without_a_worker_fails_the_job_at_the_announced_time(workers: int) -> None:
    cluster = Cluster(*[ev.Joined("a", frozenset({0}))][:workers])
    assert cluster.engine.phase == "statistics"
    wait = cluster.engine.waits(cluster.now)[-1]
    assert (wait.shard, wait.worker, wait.then) == (workers, "", "the job fails if that does not happen")
    assert wait.due_s == ABSENT_S
    while cluster.ended() is None:
        cluster.wait_until_deadline("a")
        assert cluster.now <= START + ABSENT_S + 1
    end = cluster.ended()
    assert end is not None
    assert cluster.now >= START + ABSENT_S
    assert end == ev.End("failed", f"shard {workers} waited 100.0 s for a worker to join")


def test_a_job_continues_if_a_worker_joins_before_the_timeout() -> None:
    cluster = Cluster()
    for _ in range(3):
        cluster.now += ABSENT_S - 1
        cluster.feed(ev.Joined("a"))
        cluster.feed(ev.Pulled("a"))
        cluster.turn("a", 0.5)
        cluster.feed(ev.Left("a", "killed"))
        cluster.feed(ev.Tick())
    assert cluster.ended() is None


def test_counters_of_departed_workers_are_kept_up_to_a_limit() -> None:
    cluster = Cluster(*joins("a"))
    for number in range(MAX_DEPARTED_WORKERS + 20):
        name = f"w{number}"
        cluster.feed(ev.Joined(name))
        cluster.feed(ev.Misbehaved(name, 0, 0, "a lie", "not_finite"))
        cluster.feed(ev.Left(name, "gone"))
    assert len(cluster.engine.leases.left) == MAX_DEPARTED_WORKERS
    assert cluster.engine.leases.rejected() == {"not_finite": MAX_DEPARTED_WORKERS + 20}
    # A worker that returns keeps its counters, and its earlier failures are forgiven.
    cluster.feed(ev.Joined("w119"))
    assert cluster.engine.workers["w119"].rejected == {"not_finite": 1}
    assert cluster.engine.workers["w119"].faults == 0
    assert "w119" not in cluster.engine.leases.left
    assert cluster.engine.leases.rejected() == {"not_finite": MAX_DEPARTED_WORKERS + 20}


def test_a_waiting_worker_says_why_it_waits() -> None:
    cluster = Cluster(*joins("a", "b"), mode="ssp", staleness=1)
    for _ in range(2):
        cluster.turn("b", 0.1)
    assert why_they_wait(cluster.engine) == {"b": "shard 1 at step 2 waits: slowest shard 0 is at 0, staleness bound 1"}


def test_a_worker_is_neither_silent_nor_stuck_during_a_transfer() -> None:
    cluster = Cluster(*joins("near", "far"), mode="async", staleness=1000)
    for name in ("near", "far"):
        cluster.turn(name, 0.1)
    holders, end = cluster.holders(), cluster.now + 2 * ABSENT_S
    while cluster.now < end:
        cluster.turn("near", 0.5)
        cluster.feed(ev.Transferred("far", cluster.now - 0.1))
        cluster.feed(ev.Tick())
    assert (cluster.holders(), cluster.ended()) == (holders, None)
    assert "was silent" in cluster.wait_for("far", "near", limit_s=LEASE_S).reason


def test_the_time_until_a_worker_is_stuck_begins_after_its_last_transfer() -> None:
    deadlines, state = Deadlines(ServerSection(stuck_s=STUCK_S)), worker(step_s=0.1)
    deadlines.measure([state], START)
    state.transferred_at = START + 1000
    assert deadlines.overdue_s(state, START + 1000) == -STUCK_S


def test_a_slow_worker_does_not_get_the_heartbeat_of_the_fast_ones() -> None:
    deadlines = Deadlines(ServerSection(lease_s=LEASE_S))
    deadlines.measure([worker(step_s=0.1)], START)
    assert deadlines.heartbeat_interval_s(worker(step_s=30.0)) == deadlines.longest_heartbeat_s
