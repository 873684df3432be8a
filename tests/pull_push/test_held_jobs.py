"""A job that would wait for its own thread is refused, and no other job is."""

from __future__ import annotations

from typing import Any

import pytest

import paramserver as ps
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.workloads.counting import ONE, connect, count, in_thread


def finish(server: ps.Connection) -> float:
    for _ in server.steps():
        server.push(ONE)
    return float(server.pull()["w"][0])


def waiting_jobs(address: str) -> list[str]:
    with ps.Client(address) as client:
        return [job.name for job in client.jobs() if job.state == "waiting"]


def test_a_second_job_is_refused_and_leaves_the_first_usable(address: str) -> None:
    def work() -> None:
        count(address, "earlier")
        attempts: list[tuple[str, Any]] = [("critic", {}), ("critic", {"init": None}), ("earlier", {"steps": 9})]
        with connect(address, "actor") as server:
            for name, changes in attempts:
                with pytest.raises(ps.RequestError, match=f"job {name} would wait for job actor.*second server"):
                    connect(address.replace("127.0.0.1", "localhost"), name, **changes)
            assert not waiting_jobs(address)
            assert count(address, "earlier", finished_ok=True) == ([], 5)
            assert finish(server) == 5
            assert count(address, "critic", steps=2) == ([0, 1], 2)

    in_thread(work).result(DEADLINE_S)


def test_another_thread_may_wait_but_this_one_may_not_join_it(address: str) -> None:
    with connect(address, "first") as server:
        other = in_thread(count, address, "second", rank=None)
        until(lambda: waiting_jobs(address), "the second job")
        with pytest.raises(ps.RequestError, match="job second would wait for job first"):
            connect(address, "second", rank=None)
        assert finish(server) == other.result(DEADLINE_S)[1] == 5


def test_a_connection_belongs_to_the_thread_that_used_it_last(address: str) -> None:
    def work() -> float:
        until(lambda: waiting_jobs(address), "the second job")
        return finish(server)

    with connect(address, "handed") as server:
        in_thread(server.pull).result(DEADLINE_S)
        other = in_thread(work)
        assert count(address, "next")[1] == other.result(DEADLINE_S) == 5


def test_one_thread_may_have_several_ranks_of_a_job(address: str) -> None:
    with connect(address, "ranks", workers=2) as first, connect(address, "ranks", workers=2, rank=1) as second:
        for _ in zip(first.steps(), second.steps(), strict=True):
            first.push(ONE)
            second.push(ONE)
        assert first.pull()["w"][0] == 5


@pytest.mark.ci
def test_models_that_take_turns_may_have_a_server_each(address: str, cluster: Cluster) -> None:
    other_address = cluster.server().address
    with connect(address, "often") as often, connect(other_address, "rare", steps=2, momentum=0.5) as rare:
        rare_steps = rare.steps()
        for step in often.steps():
            often.push(ONE)
            if step % 2:
                next(rare_steps)
                rare.push(ONE)
        assert (often.pull()["w"][0], rare.pull()["w"][0]) == (5, 1 + 1.5)
