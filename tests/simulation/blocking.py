"""Runs blocking code, such as a user's loop, in a simulated process. A greenlet replaces its thread."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, TypeVar

from greenlet import getcurrent, greenlet

from tests.simulation.loop import Process
from tests.simulation.network import Network

T = TypeVar("T")


def wait(awaitable: Awaitable[T]) -> T:
    """Block the function of `run_blocking` until the event loop has a result."""
    result: T = getcurrent().parent.switch(awaitable)
    return result


async def run_blocking(function: Callable[[], None]) -> None:
    """Run a function that calls `wait`. A cancellation is raised inside it, like Ctrl-C."""
    thread = greenlet(function)
    awaitable = thread.switch()
    while not thread.dead:
        try:
            result = await awaitable
        except (Exception, asyncio.CancelledError) as error:
            awaitable = thread.throw(error)
        else:
            awaitable = thread.switch(result)


class BlockingStub:
    """Imitates a blocking gRPC channel, and the stubs that `paramserver.pull_push.calls` builds on it."""

    def __init__(self, network: Network, address: str) -> None:
        self._network, self._address = network, address

    async def _replies(self, method: str, request: Any) -> list[Any]:
        assert Process.current is not None
        return [reply async for reply in self._network.call(Process.current, self._address, method, request)]

    def PollProgram(self, request: Any) -> Any:
        return wait(self._replies("PollProgram", request))[0]

    def Pull(self, request: Any) -> Iterator[Any]:
        return iter(wait(self._replies("Pull", request)))

    def close(self) -> None:
        pass
