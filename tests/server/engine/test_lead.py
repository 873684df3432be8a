"""In `async`, a shard may lead the slowest by `staleness`, or by a tenth of the steps that the slowest has left."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.health.activities import activities, why_they_wait
from paramserver.server.jobs.durability.continuation import continued_snapshot
from paramserver.snapshots.engine_state import EngineState
from paramserver.snapshots.parameters import Parameters
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Layout
from tests.support.server.engine import Cluster, program, training


def run_ahead(cluster: Cluster, worker: str = "0", at_most: int = 2000) -> int:
    """Let one worker take steps until it has to wait, and return how many it took."""
    taken = 0
    while worker in cluster.granted and taken < at_most:
        cluster.finish(worker)
        taken += 1
    return taken


def set_staleness(cluster: Cluster, staleness: int) -> None:
    changes = {"staleness": staleness}
    cluster.feed(ev.SettingsChanged(cluster.engine.job.with_changes(changes), changes))


def saved_state(cluster: Cluster) -> EngineState:
    state = cluster.engine.state(cluster.now)
    assert state is not None
    return EngineState.model_validate_json(state.model_dump_json())


def restored(job: Job, state: EngineState) -> Cluster:
    """Return a program of two ranks that continues from a state."""
    cluster = program(2)
    cluster.granted.clear()
    cluster.engine = Engine.restored(job, BUILT_IN, state, term=100, now=cluster.now)
    for rank in range(2):
        cluster.join(str(rank), allowed_shards=frozenset([rank]))
    return cluster


@pytest.mark.parametrize(
    ("steps", "staleness", "lead"),
    [(100, 3, 10), (109, 3, 10), (110, 3, 11), (39, 3, 3), (40, 3, 4), (100, 25, 25), (9, 0, 0), (10, 0, 1)],
)
def test_a_shard_may_begin_a_step_up_to_its_lead_and_no_later_one(steps: int, staleness: int, lead: int) -> None:
    assert run_ahead(program(2, steps=steps, staleness=staleness)) == lead + 1
    job_file = training("fast", "slow", mode="async", steps=steps, staleness=staleness)
    assert run_ahead(job_file, "fast") == lead + 1


@pytest.mark.parametrize("staleness", [0, 3, 12])
def test_the_lead_shrinks_to_staleness_as_the_slowest_shard_nears_its_end(staleness: int) -> None:
    steps = 200
    cluster = program(2, steps=steps, staleness=staleness)
    for slowest in range(steps):
        run_ahead(cluster)
        last_begun = slowest + max(staleness, (steps - slowest) // 10)
        assert cluster.engine.clocks == [min(steps, last_begun + 1), slowest]
        cluster.finish("1")
    assert cluster.engine.phase == "done"


def test_only_a_step_of_the_slowest_shard_releases_the_others() -> None:
    cluster = program(3, steps=95)
    assert (run_ahead(cluster, "0"), run_ahead(cluster, "1", at_most=5)) == (10, 5)
    assert "0" not in cluster.granted
    cluster.finish("2")
    assert (run_ahead(cluster, "0"), run_ahead(cluster, "1")) == (1, 6)


def test_an_empty_push_of_the_slowest_rank_releases_the_others() -> None:
    cluster = program(2, steps=95)
    run_ahead(cluster)
    cluster.finish("1", samples=0)
    assert run_ahead(cluster) == 1


def test_a_rank_that_has_left_still_holds_the_others_back() -> None:
    cluster = program(2, steps=100)
    cluster.feed(ev.Left("1", "closed"))
    assert run_ahead(cluster) == 11


def test_a_higher_staleness_releases_a_waiting_shard_at_once() -> None:
    cluster = program(2, steps=100)
    assert run_ahead(cluster) == 11
    set_staleness(cluster, 10)
    assert run_ahead(cluster) == 0
    set_staleness(cluster, 30)
    assert run_ahead(cluster) == 20


def test_after_staleness_is_lowered_a_shard_waits_until_it_is_within_the_new_lead() -> None:
    cluster = program(2, steps=100, staleness=30)
    assert run_ahead(cluster) == 31
    set_staleness(cluster, 0)
    while "0" not in cluster.granted:
        cluster.finish("1")
    # A tenth of the remaining 76 steps allows a lead of 7.
    assert cluster.engine.clocks == [31, 24]


@pytest.mark.parametrize("length", [{"updates": 1000}, {}, {"max_seconds": 60}], ids=str)
def test_without_steps_nobody_waits(length: dict[str, Any]) -> None:
    cluster = program(2, staleness=0, **length)
    assert run_ahead(cluster, at_most=900) == 900
    set_staleness(cluster, 1)
    assert not cluster.engine.waits(cluster.now)
    assert run_ahead(restored(cluster.engine.job, saved_state(cluster)), at_most=99) == 99


def test_a_weighted_job_with_steps_does_not_limit_the_lead() -> None:
    cluster = Cluster(mode="async", steps=100, staleness=3)
    job = cluster.engine.job
    cluster.engine = Engine(job.model_copy(update={"train": job.train.model_copy(update={"weighted": True})}), BUILT_IN)
    cluster.join("fast", "slow")
    cluster.to_training()
    for _ in range(40):
        assert run_ahead(cluster, "fast", at_most=4) == 4
        cluster.finish("slow")
    assert cluster.engine.clocks == [160, 40]


def test_a_restored_job_has_the_lead_of_its_remaining_steps() -> None:
    cluster = program(2, steps=100)
    for rank in "01" * 40 + "00":
        cluster.finish(rank)
    cluster = restored(cluster.engine.job, saved_state(cluster))
    run_ahead(cluster)
    assert cluster.engine.clocks == [40 + 6 + 1, 40]


def test_an_extended_job_has_the_lead_of_its_new_length() -> None:
    cluster = program(2, steps=20)
    for rank in "01" * 20:
        cluster.finish(rank)
    assert cluster.engine.phase == "done"
    longer = program(2, steps=220).engine.job
    parameters = Parameters(Layout([("w", (1,))], "float32"), np.zeros(1, np.float32), {})
    done = Snapshot("job", cluster.engine.job, saved_state(cluster), parameters)
    state = continued_snapshot(done, longer).engine
    assert state is not None
    assert run_ahead(restored(longer, state)) == 20 + 1


def test_the_wait_of_a_program_names_the_slowest_rank_and_the_remedy() -> None:
    cluster = program(3, steps=100)
    cluster.finish("1")
    run_ahead(cluster, at_most=10)
    assert not why_they_wait(cluster.engine)
    assert not any("staleness" in wait.reason for wait in cluster.engine.waits(cluster.now))
    cluster.finish("0")
    (wait,) = cluster.engine.waits(cluster.now)
    assert wait.shard == 2
    assert all(part in wait.reason for part in ("rank 2", "updates=300", "raise staleness"))
    assert "slowest shard 2 is at 0" in why_they_wait(cluster.engine)["0"]
    assert activities(cluster.engine)["0"].waits_for == ("2",)


@pytest.mark.parametrize("local_steps", [1, 2])
def test_the_wait_of_a_job_file_suggests_weighted_only_if_the_job_allows_it(local_steps: int) -> None:
    cluster = training("fast", "slow", mode="async", local_steps=local_steps)
    run_ahead(cluster, "fast")
    (wait,) = cluster.engine.waits(cluster.now)
    assert wait.worker == "slow"
    assert "raise staleness" in wait.reason
    assert ("weighted=True" in wait.reason) == (local_steps == 1)


def test_a_rank_that_has_taken_all_its_steps_is_not_said_to_be_held_back() -> None:
    cluster = program(2, steps=4)
    assert run_ahead(cluster) == 4
    (wait,) = cluster.engine.waits(cluster.now)
    assert "rank 1" in wait.reason
    assert "staleness" not in wait.reason


def test_a_wait_in_ssp_gets_no_advice_on_the_lead() -> None:
    cluster = program(2, mode="ssp", steps=100)
    assert run_ahead(cluster) == 4
    assert "updates" not in cluster.engine.waits(cluster.now)[0].reason
