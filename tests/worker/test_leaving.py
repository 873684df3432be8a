"""A worker that is stopped tells its server, whatever it is doing at that moment."""

from __future__ import annotations

import asyncio
import re
import types
from collections.abc import Coroutine, Generator
from typing import Any

import pytest

from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.reconnect import work
from paramserver.worker.session import WorkerSession
from tests.support.processes.cluster import DEADLINE_S, Cluster, until

ENDLESS = {"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear"}, "train": {"steps": 10**8}}


@types.coroutine
def cancelled_at(wait: int, coroutine: Coroutine[Any, Any, None]) -> Generator[Any, None, None]:
    """Run a coroutine, and cancel its task while it waits for the `wait`-th time."""
    task = asyncio.current_task()
    assert task is not None
    for _ in range(wait - 1):
        yield coroutine.send(None)
    task.get_loop().call_soon(task.cancel)
    yield from coroutine.__await__()


async def work_until(wait: int, address: str, session: WorkerSession) -> None:
    await cancelled_at(wait, work(lambda: [address], session, DEADLINE_S))


@pytest.mark.parametrize("transport", ["auto", "grpc"])
def test_a_worker_that_is_stopped_at_any_moment_leaves_and_does_not_die(cluster: Cluster, transport: str) -> None:
    control = cluster.server()
    control.submit(ENDLESS)

    async def stop_workers() -> None:
        # Each worker gets one wait further than the last, until several have joined, moved and pushed.
        wait = 0
        while control.status().version < 20:
            wait += 1
            session = WorkerSession(WorkerIdentity(f"w{wait}"), transport=transport)
            # A worker that knows the speed of its link joins at once.
            session.link.bytes_per_s = 1e9
            await asyncio.create_task(work_until(wait, control.address, session))

    asyncio.run(stop_workers())
    until(lambda: not control.status().workers, "the end of all workers")
    log = cluster.logs()
    joined = re.findall(r"worker (\w+) joined", log)
    left = re.findall(r"worker (\w+) at .* left: it was stopped", log)
    assert joined
    assert sorted(left) == sorted(joined), log
