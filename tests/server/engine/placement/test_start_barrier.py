"""A new program with `updates` waits for its ranks, for at most a minute. Other jobs in `async` start at once."""

from __future__ import annotations

import pytest

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.program import program_job
from tests.support.server.engine import Cluster


def join(cluster: Cluster, rank: int) -> None:
    cluster.join(str(rank), allowed_shards=frozenset([rank]))


def with_rank_0(has_ranks: bool = True, **settings: object) -> Cluster:
    """Return a program of three ranks, whose rank 0 has sent the first θ and asked for a step."""
    cluster = Cluster()
    cluster.engine = Engine(program_job({"w": (1,)}, {}, 3, has_ranks, {"mode": "async", **settings}), BUILT_IN)
    join(cluster, 0)
    cluster.finish("0")
    return cluster


def wait(cluster: Cluster, seconds: float) -> None:
    cluster.now += seconds
    cluster.feed(ev.Tick())


def test_training_begins_when_each_rank_has_connected_once() -> None:
    cluster = with_rank_0(updates=9)
    join(cluster, 1)
    cluster.feed(ev.Left("1", "killed", died=True))
    assert not cluster.granted
    assert cluster.engine.late_shards() == [2]
    join(cluster, 2)
    assert sorted(cluster.granted) == ["0", "2"]


def test_the_wait_ends_after_a_minute_and_counts_towards_no_time_limit() -> None:
    cluster = with_rank_0(updates=9, max_seconds=5, absent_s=5)
    for seconds in (1, 58):
        wait(cluster, seconds)
    assert not cluster.granted
    wait(cluster, 2)
    assert [*cluster.granted] == ["0"]
    assert ev.Warn("rank 1, rank 2 did not connect within 60 s, so the others begin") in cluster.log


def test_the_minute_does_not_run_while_nobody_waits() -> None:
    cluster = with_rank_0(updates=9)
    cluster.feed(ev.Left("0", "it has created the job"))
    wait(cluster, 3600)
    join(cluster, 1)
    wait(cluster, 1)
    assert not cluster.granted


@pytest.mark.parametrize(("has_ranks", "settings"), [(True, {"steps": 9}), (True, {}), (False, {"updates": 9})])
def test_other_jobs_start_at_once(has_ranks: bool, settings: dict[str, int]) -> None:
    assert with_rank_0(has_ranks, **settings).granted


def test_a_restored_job_starts_at_once() -> None:
    cluster = with_rank_0(updates=9)
    engine = cluster.engine
    state = engine.state(cluster.now)
    assert state is not None
    cluster.engine = Engine.restored(engine.job, BUILT_IN, state, engine.term, cluster.now)
    join(cluster, 0)
    assert cluster.granted
