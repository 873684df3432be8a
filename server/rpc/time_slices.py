"""Stops one named key from monopolising the event loop, regardless of the number or cost of its calls."""

from __future__ import annotations

import asyncio
import time
import types
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from functools import cache
from typing import Any, TypeVar

from paramserver.wire.limits import TIME_SLICE_S
from paramserver.wire.transport.data_channel import DataChannel
from paramserver.wire.transport.framing import Data

T = TypeVar("T")

_SHORTEST_PAUSE_S = 1e-6


class TimeSlice:
    """Throttles a key: after using over `TIME_SLICE_S` in one loop iteration, it pauses for 10% of the time used."""

    def __init__(self) -> None:
        self._used_s = self._paused_until = 0.0

    @property
    def pause_s(self) -> float:
        """Seconds until the key's next turn; negative if it may work now."""
        pause_s = self._paused_until - time.monotonic()
        # On a busy machine, the pause can pass before the event loop has given anybody else a turn.
        return max(pause_s, _SHORTEST_PAUSE_S) if self._used_s > TIME_SLICE_S else pause_s

    def run(self, work: Callable[[Any], T], argument: Any) -> T:
        """Call a function, and count its time."""
        began = time.monotonic()
        try:
            return work(argument)
        finally:
            if not self._used_s:
                asyncio.get_running_loop().call_soon(setattr, self, "_used_s", 0.0)
            now = time.monotonic()
            self._used_s += now - began
            if self._used_s > TIME_SLICE_S:
                self._paused_until = now + min(self._used_s / 10, 1.0)

    @types.coroutine
    def drive(self, call: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
        """Await a coroutine, and count the time between its waits."""
        error: BaseException | None = None
        while True:
            try:
                awaited = self.run(call.send if error is None else call.throw, error)
            except StopIteration as end:
                return end.value  # type: ignore[no-any-return]
            try:
                error = None
                yield awaited
                while (pause_s := self.pause_s) > 0:
                    yield from asyncio.sleep(pause_s).__await__()
            except BaseException as thrown:
                error = thrown

    def receiver(self, on_data: Callable[[Data], None], channel: Callable[[], DataChannel]) -> Callable[[Data], None]:
        """Return a function that passes the messages of a channel to `on_data`. A pause also stops the channel."""
        waiting = deque[Data]()

        def receive(data: Data) -> None:
            if not waiting and self.pause_s <= 0:
                self.run(on_data, data)
                return
            if not waiting:
                channel().pause()
                asyncio.get_running_loop().call_soon(proceed)
            waiting.append(data)

        def proceed() -> None:
            while waiting and self.pause_s <= 0 and not channel().closed:
                self.run(on_data, waiting.popleft())
            if not waiting:
                channel().resume()
            elif not channel().closed:
                asyncio.get_running_loop().call_later(self.pause_s, proceed)

        return receive


@cache
def slice_of(_key: str) -> TimeSlice:
    """Return the time slice of the key with this name."""
    return TimeSlice()
