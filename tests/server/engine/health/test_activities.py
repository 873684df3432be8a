"""The activity that the engine reports for each worker."""

from __future__ import annotations

from paramserver.server.engine import events as ev
from paramserver.server.engine.health.activities import Activity, activities
from tests.support.server.engine import START, Cluster, training


def test_in_a_round_every_worker_computes_or_waits_for_the_slowest() -> None:
    cluster = training("a", "b", "c", shards=3)
    cluster.now = START + 1
    cluster.finish("b")
    cluster.now = START + 2
    cluster.finish("c")
    assert activities(cluster.engine) == {
        "a": Activity("computes", START, "step 0", computes_step=True),
        "b": Activity("waits", START + 1, waits_for=("a",)),
        "c": Activity("waits", START + 2, waits_for=("a",)),
    }


def test_the_stragglers_that_have_computed_longest_are_listed_first() -> None:
    names = [f"w{number}" for number in range(9)]
    cluster = training(*names, shards=9, mode="ssp", staleness=1)
    for second, name in enumerate(names[::-1], 1):
        cluster.now = START + second
        cluster.finish(name)
    for _ in range(2):
        cluster.finish("w0")
    activity = activities(cluster.engine)["w0"]
    assert (activity.name, activity.waits_for) == ("waits", ("w8", "w7", "w6", "w5"))


def test_an_async_worker_within_its_lead_does_not_wait_and_has_finished_at_the_end() -> None:
    cluster = training("fast", "slow", shards=2, mode="async", steps=3, staleness=2)
    for step in range(3):
        assert activities(cluster.engine)["fast"].work == f"step {step}"
        cluster.finish("fast")
    assert activities(cluster.engine) == {
        "fast": Activity("finished", START),
        "slow": Activity("computes", START, "step 0", computes_step=True),
    }
    for _ in range(3):
        cluster.finish("slow")
    assert {activity.work for activity in activities(cluster.engine).values()} == {"the final scoring"}
    cluster.finish("fast")
    cluster.finish("slow")
    assert activities(cluster.engine) == {}, "the job is over"


def test_statistics_of_a_shard_that_no_worker_can_read_are_not_awaited_from_any_worker() -> None:
    cluster = Cluster(shards=2)
    cluster.join("a", allowed_shards=frozenset({0}))
    assert activities(cluster.engine)["a"] == Activity("computes", START, "the statistics step", computes_step=False)
    cluster.finish("a")
    assert activities(cluster.engine)["a"] == Activity("waits", START)


def test_a_dead_worker_is_distinguished_from_one_that_has_left() -> None:
    cluster = training("a", "b", "c", shards=3)
    cluster.now = START + 1
    cluster.feed(ev.Left("a", "its connection broke", died=True))
    cluster.feed(ev.Left("b", "it was stopped"))
    left = cluster.engine.leases.left
    assert {name: (worker.died, worker.lost_at, worker.left_at) for name, worker in left.items()} == {
        "a": (True, "step 0", START + 1),
        "b": (False, "", START + 1),
    }
