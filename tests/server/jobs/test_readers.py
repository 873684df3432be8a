"""The next job waits for clients that still need the last one, and for no others."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from paramserver.server.jobs.readers import MAX_WAIT_S, READ_GRACE_S, Readers
from paramserver.wire.errors import Busy


class Skipping(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer, so the test does not wait."""

    def __init__(self) -> None:
        super().__init__()
        self._now = 0.0
        selector: Any = self._selector  # type: ignore[attr-defined]
        select = selector.select

        def skip(timeout: float | None = None) -> Any:
            found = select(0)
            self._now += 0.0 if found else timeout or 0.0
            return found

        selector.select = skip

    def time(self) -> float:
        return self._now


def waited_s(scenario: Callable[[Readers], Coroutine[Any, Any, None]]) -> float:
    """Return how long the next job waits while a scenario is under way."""

    async def run() -> float:
        readers, loop = Readers(), asyncio.get_running_loop()
        under_way = asyncio.create_task(scenario(readers))
        await asyncio.sleep(0)
        began = loop.time()
        try:
            await readers.until_gone("j")
            return loop.time() - began
        finally:
            under_way.cancel()
            await asyncio.gather(under_way, return_exceptions=True)

    with asyncio.Runner(loop_factory=Skipping) as runner:
        return runner.run(run())


async def nobody(_readers: Readers) -> None:
    pass


async def watch_and_pull(readers: Readers) -> None:
    with readers.watching():
        pass
    await asyncio.sleep(READ_GRACE_S / 4)
    with readers.pulling() as sent:
        for _ in range(10):
            await asyncio.sleep(READ_GRACE_S / 8)
            sent()


async def watch_only(readers: Readers) -> None:
    with readers.watching():
        pass


async def stop_reading(readers: Readers) -> None:
    with readers.pulling():
        await asyncio.sleep(3600)


async def read_slowly(readers: Readers) -> None:
    with readers.pulling() as sent:
        while True:
            await asyncio.sleep(READ_GRACE_S / 8)
            sent()


def test_the_next_job_waits_only_until_the_parameters_are_read() -> None:
    assert waited_s(nobody) == 0.0
    assert waited_s(watch_and_pull) == pytest.approx(1.5 * READ_GRACE_S)


@pytest.mark.parametrize("scenario", [watch_only, stop_reading])
def test_a_disconnected_client_does_not_delay_the_next_job(
    scenario: Callable[[Readers], Coroutine[Any, Any, None]],
) -> None:
    assert waited_s(scenario) == pytest.approx(READ_GRACE_S)


async def watch_repeatedly(readers: Readers) -> None:
    while True:
        with readers.watching():
            await asyncio.sleep(READ_GRACE_S / 8)


async def be_late(readers: Readers) -> None:
    readers.reserve_result()
    await asyncio.sleep(READ_GRACE_S / 2)
    await watch_and_pull(readers)


def test_a_viewer_cannot_hold_up_the_next_job_for_long() -> None:
    assert waited_s(watch_repeatedly) == pytest.approx(MAX_WAIT_S)


def test_the_next_job_waits_for_the_client_of_a_short_job_to_connect() -> None:
    assert waited_s(be_late) == pytest.approx(2 * READ_GRACE_S)


def test_parameters_stay_available_during_a_slow_read() -> None:
    with pytest.raises(Busy, match="job j is no longer running, but a client still reads"):
        waited_s(read_slowly)
    assert MAX_WAIT_S < 10.0, "a client waits that long for an answer"
