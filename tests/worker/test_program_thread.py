"""The thread behind `ps.connect` reports why it has ended, and leaves the program's own threads alone."""

from __future__ import annotations

from typing import Any

import pytest
from threadpoolctl import threadpool_info, threadpool_limits

import paramserver as ps
from paramserver.pull_push import session_thread
from tests.support.processes.cluster import Cluster
from tests.support.processes.servers import kill

JOB: dict[str, Any] = {"name": "job", "init": {"w": [0.0]}, "workers": 1, "rank": 0}


@pytest.mark.long
def test_without_its_server_every_call_raises_with_the_address_and_the_time_waited(cluster: Cluster) -> None:
    control = cluster.server()
    with pytest.raises(ps.Unreachable), ps.connect(control.address, timeout_s=2, **JOB) as server:  # noqa: PT012
        next(server.steps())
        kill(control.process)
        server.push({"w": [1.0]})
        for _ in range(2):
            with pytest.raises(ps.Unreachable, match=f"at {control.address} for 2"):
                server.pull()


def test_an_unexpected_error_in_the_thread_is_raised_in_the_program(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def broken(*_: Any) -> None:
        raise MemoryError("in the thread")

    monkeypatch.setattr(session_thread, "work", broken)
    with pytest.raises(MemoryError, match="in the thread"):
        ps.connect(cluster.server().address, **JOB)


def test_the_program_keeps_its_threads_and_gets_no_steps_outside_the_block(cluster: Cluster) -> None:
    with threadpool_limits(2):
        before = threadpool_info()
        with ps.connect(cluster.server().address, **JOB) as server:
            assert threadpool_info() == before
    with pytest.raises(ps.RequestError, match="the connection is closed"):
        next(server.steps())
