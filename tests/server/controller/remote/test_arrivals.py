"""A gradient counts only after every server has received it."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from paramserver.server.controller.remote.arrivals import Arrivals, GradientId
from paramserver.server.engine.events import GradientHeader


def header(worker: str = "w", shard: int = 0, term: int = 1, step: int = 0, version: int = 0) -> GradientHeader:
    return GradientHeader(worker, shard, term, step, version, samples=1, loss=1.0)


def arrive(arrivals: Arrivals[GradientHeader], c: GradientHeader) -> GradientHeader | None:
    return arrivals.arrived(c, values=c)


@given(data=st.data(), partitions=st.integers(2, 5), shards=st.integers(1, 4))
def test_a_gradient_is_released_once_when_the_last_server_has_it(
    data: st.DataObject, partitions: int, shards: int
) -> None:
    arrivals = Arrivals[GradientHeader](partitions)
    order = [(shard, partition) for shard in range(shards) for partition in range(partitions)]
    where: dict[int, set[int]] = {shard: set() for shard in range(shards)}
    for shard, partition in data.draw(st.permutations(order)):
        c = header(f"w{shard}", shard)
        found = arrivals.reported(GradientId.of(c), partition) if partition else arrive(arrivals, c)
        where[shard].add(partition)
        assert found == (c if len(where[shard]) == partitions else None)
        assert arrivals.is_waited_for(c.worker) == (0 in where[shard] and len(where[shard]) < partitions)
        assert arrivals.pop_released() == ({c.worker} if found and partition else set())


def test_reports_of_another_lease_step_or_version_do_not_count() -> None:
    arrivals = Arrivals[GradientHeader](2)
    for other in (header(term=2), header(step=1), header(version=1), header(shard=1)):
        assert arrivals.reported(GradientId.of(other), 1) is None
    assert arrive(arrivals, header()) is None
    assert arrivals.reported(GradientId.of(header()), 1) == header()


def test_a_forgotten_gradient_must_arrive_at_every_server_again() -> None:
    arrivals = Arrivals[GradientHeader](2)
    c = header()
    arrive(arrivals, c)
    arrivals.forget(shard=0, term=1)
    assert not arrivals.is_waited_for("w")
    assert arrivals.reported(GradientId.of(c), 1) is None
    assert arrive(arrivals, c) == c
    # `forget` affects only one step, and only leases up to the given term.
    for term, step in ((1, 1), (2, 2)):
        arrive(arrivals, header(term=term, step=step))
    arrivals.forget(shard=0, term=1, step=2)
    assert arrivals.reported(GradientId(0, 1, 1, 0), 1) is not None
    assert arrivals.reported(GradientId(0, 2, 2, 0), 1) is not None


def test_a_worker_is_released_when_another_has_computed_its_shard_further() -> None:
    arrivals = Arrivals[GradientHeader](2)
    arrive(arrivals, header("a", term=1))
    assert arrivals.pop_released() == set()
    later = header("b", term=2, step=1)
    arrive(arrivals, later)
    assert arrivals.reported(GradientId.of(later), 1) == later
    assert arrivals.pop_released() == {"a", "b"}
    assert not arrivals.is_waited_for("a")


def test_a_copy_that_comes_before_the_decision_is_not_waited_for() -> None:
    arrivals = Arrivals[GradientHeader](2)
    c = header()
    arrivals.reported(GradientId.of(c), 1)
    assert arrive(arrivals, c) == c
    assert arrive(arrivals, c) is None
    assert not arrivals.is_waited_for("w")
    arrivals.decided(c)
    # The push was refused because the policy changed, and is computed again.
    assert arrivals.reported(GradientId.of(c), 1) is None
    assert arrive(arrivals, c) == c
