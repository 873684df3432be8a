"""Each shard of a weighted job has its due influence, in any order of pushes that the engine allows."""

from __future__ import annotations

import math
from random import Random

import pytest

from paramserver.server.engine import events as ev
from paramserver.server.engine.health import participation
from tests.support.server.engine import Cluster, program


def weights(cluster: Cluster, rank: int) -> list[float]:
    return [each.weight for each in cluster.log if isinstance(each, ev.Apply) and each.gradients[0].shard == rank]


def warnings(cluster: Cluster) -> list[str]:
    return [each.text for each in cluster.log if isinstance(each, ev.Warn | ev.AnnounceWarning)]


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
    assert warning.startswith("rank 1 has never pushed")
    for rank in "10":
        cluster.finish(rank)
    assert not cluster.engine.warnings.texts


def test_a_rank_that_is_late_in_every_round_is_named() -> None:
    cluster = program(2, mode="sync", backup_workers=1, steps=3)
    for _ in range(3):
        cluster.finish("0")
    assert warnings(cluster)[0].startswith("rank 1 has never pushed in time")


@pytest.mark.parametrize(("returns_at", "is_warned"), [(30, False), (190, True)])
def test_the_warning_about_an_absence_stays_unless_long_training_follows(returns_at: int, is_warned: bool) -> None:
    cluster = program(2, updates=200)
    for update in range(200):
        cluster.finish("0" if 0 < update < returns_at or update % 2 else "1")
    assert len(warnings(cluster)) == 1
    assert ("trained alone" in cluster.engine.reason) == is_warned


@pytest.mark.parametrize(("second_loss", "has_diverged"), [(0.01, False), (50.0, True)])
def test_a_late_rank_raises_the_first_loss_unless_the_others_have_diverged(
    second_loss: float, has_diverged: bool
) -> None:
    cluster = program(2, updates=4)
    for loss in (0.01, second_loss, second_loss):
        cluster.finish("0", loss=loss, samples=32)
    cluster.feed(ev.Pulled("1"))
    cluster.finish("1", loss=60.0, samples=32)
    assert cluster.engine.phase == "done"
    assert ("diverged" in cluster.engine.reason) == has_diverged


@pytest.mark.parametrize(("samples", "has_diverged"), [(32, True), (1, False)])
def test_the_first_loss_is_the_first_that_is_reported_unless_it_has_too_few_examples(
    samples: int, has_diverged: bool
) -> None:
    cluster = program(1, updates=22)
    for loss in (math.nan, 0.01, *[1.0] * 20):
        cluster.finish("0", loss=loss, samples=samples)
    assert ("diverged" in cluster.engine.reason) == has_diverged


def test_the_first_loss_of_a_rank_counts_after_an_empty_push() -> None:
    cluster = program(2, updates=3)
    cluster.finish("0", loss=0.01, samples=32)
    cluster.finish("1", loss=math.nan, samples=0)
    for _ in range(2):
        cluster.finish("1", loss=60.0, samples=32)
    assert cluster.engine.reason == "all 3 updates are complete"


def test_a_short_last_batch_does_not_hide_a_divergence() -> None:
    cluster = program(1, updates=2)
    cluster.finish("0", loss=1.0, samples=32)
    cluster.finish("0", loss=50.0, samples=1)
    assert "diverged" in cluster.engine.reason


@pytest.mark.parametrize("length", [{"steps": 100_000}, {"updates": 100_000}, {}])
def test_an_absent_rank_does_not_turn_the_target_loss_off_and_is_named(length: dict[str, int]) -> None:
    cluster = program(2, target_loss=0.5, **length)
    cluster.finish("1")
    for _ in range(40):
        cluster.finish("0")
    for _ in range(19):
        cluster.finish("0", loss=0.25)
    assert cluster.engine.cause == "target"
    (warning,) = warnings(cluster)
    assert warning.startswith("rank 1 has missed at least 59 updates")


def test_a_rank_that_takes_a_fifth_of_its_steps_alone_is_named_however_many_ranks_there_are() -> None:
    cluster = program(4, steps=100, staleness=20)
    for step in range(120):
        for rank in "012":
            if step < 100:
                cluster.finish(rank)
        if step >= 20:
            cluster.finish("3")
    assert warnings(cluster)[-1].startswith("rank 3 trains alone")


@pytest.mark.parametrize(("fast", "slow"), ["01", "10"])
def test_a_rank_that_reaches_the_limit_with_the_last_update_is_named_as_training_alone(fast: str, slow: str) -> None:
    cluster = program(2, steps=32, staleness=32)
    for step in range(32):
        if step >= participation.MIN_STEPS:
            cluster.finish(slow)
        cluster.finish(fast)
    for _ in range(participation.MIN_STEPS):
        cluster.finish(slow)
    assert cluster.engine.ended
    assert warnings(cluster)[-1].startswith(f"rank {slow} trains alone: rank {fast} has missed at least 10 updates")


def test_a_job_without_a_limit_warns_of_an_absent_rank_while_it_runs() -> None:
    cluster = program(2)
    cluster.finish("1")
    for _ in range(participation.MAX_STEPS + 2):
        cluster.finish("0")
    (warning,) = warnings(cluster)
    assert "pass weighted=True, or" in warning


def test_a_weighted_job_warns_of_a_rank_that_left_after_a_tiny_batch() -> None:
    cluster = program(2, weighted=True, updates=100)
    cluster.finish("1", samples=1)
    cluster.feed(ev.Left("1", "closed"))
    for _ in range(99):
        cluster.finish("0", samples=256)
    (warning,) = warnings(cluster)
    assert warning.endswith("Start rank 1 again")


def test_a_job_warns_if_its_data_runs_out_before_its_updates() -> None:
    cluster = program(1, updates=5)
    cluster.finish("0")
    cluster.finish("0", samples=0)
    cluster.now += participation.PATIENCE_S
    cluster.feed(ev.Tick())
    (warning,) = warnings(cluster)
    assert "stays at 1 of its 5 updates" in warning


def test_a_rank_whose_data_has_run_out_is_not_missed() -> None:
    cluster = program(2, steps=50, staleness=50)
    for step in range(50):
        cluster.finish("0", samples=int(step < 5))
    for _ in range(50):
        cluster.finish("1")
    assert cluster.engine.phase == "done"
    assert not warnings(cluster)


def test_the_warning_about_a_rank_whose_pushes_are_all_too_old_names_max_delay() -> None:
    cluster = program(2, max_delay=2)
    for rank in "00001" * 6:
        cluster.finish(rank)
    cluster.now += participation.PATIENCE_S
    cluster.feed(ev.Tick())
    (warning,) = warnings(cluster)
    assert warning.startswith("rank 1 has never pushed in time")
    assert warning.endswith("raise max_delay")
