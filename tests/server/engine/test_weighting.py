"""Each shard of a weighted job has its due influence, in any order of pushes that the engine allows."""

from __future__ import annotations

from random import Random

import pytest

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.health import participation
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.program import program_job
from tests.support.server.engine import Cluster


def program(workers: int, **settings: object) -> Cluster:
    """Return a program in training, with a worker for each rank that is named by its number."""
    cluster = Cluster()
    cluster.engine = Engine(program_job({"w": (1,)}, {}, workers, True, {"mode": "async", **settings}), BUILT_IN)
    for rank in range(workers):
        cluster.join(str(rank), allowed_shards=frozenset([rank]))
    cluster.finish("0")
    return cluster


def weights(cluster: Cluster, rank: int) -> list[float]:
    return [each.weight for each in cluster.log if isinstance(each, ev.Apply) and each.gradients[0].shard == rank]


def warnings(cluster: Cluster) -> list[str]:
    return [each.text for each in cluster.log if isinstance(each, ev.Warn)]


@pytest.mark.parametrize("speeds", [(1, 1, 1), (1, 5, 50), (1000, 1, 1)])
def test_the_weights_of_a_shard_add_up_to_its_share_and_each_is_bounded(speeds: tuple[int, ...]) -> None:
    samples, rng = (10, 30, 60), Random(0)
    cluster = program(3, weighted=True, updates=3000)
    while not cluster.engine.ended:
        ready = sorted(map(int, cluster.granted))
        (rank,) = rng.choices(ready, [speeds[each] for each in ready])
        cluster.finish(str(rank), samples=samples[rank])
    for rank in range(3):
        assert sum(weights(cluster, rank)) == pytest.approx(30 * samples[rank], abs=10)
        # Until a shard has pushed, its share is taken to be the average.
        assert max(weights(cluster, rank)[1:]) <= 4 + 3 * samples[rank] / 100


def test_a_small_batch_before_a_pause_does_not_lead_to_a_huge_weight() -> None:
    cluster = program(2, weighted=True)
    cluster.finish("1", samples=1)
    for _ in range(300):
        cluster.finish("0", samples=100)
    cluster.finish("1", samples=100)
    assert weights(cluster, 1)[-1] == 5


def test_a_running_job_warns_once_of_a_rank_that_has_not_pushed() -> None:
    cluster = program(2)
    for _ in range(20):
        cluster.finish("0")
    cluster.feed(ev.Tick())
    assert not warnings(cluster)
    for _ in range(2):
        cluster.now += participation.PATIENCE_S
        cluster.feed(ev.Tick())
    (warning,) = warnings(cluster)
    assert warning.startswith("rank 1 (computing) has never pushed")


def test_a_job_warns_if_its_data_runs_out_before_its_updates() -> None:
    cluster = program(1, updates=5)
    cluster.finish("0")
    cluster.finish("0", samples=0)
    cluster.now += participation.PATIENCE_S
    cluster.feed(ev.Tick())
    (warning,) = warnings(cluster)
    assert "stays at 1 of its 5 updates" in warning


def test_a_rank_whose_data_has_run_out_is_not_missed() -> None:
    cluster = program(2, steps=50)
    for step in range(50):
        cluster.finish("0", samples=int(step < 5))
    for _ in range(50):
        cluster.finish("1")
    assert cluster.engine.phase == "done"
    assert not warnings(cluster)
