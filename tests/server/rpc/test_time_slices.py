"""Others get a turn between the slow steps of one key, whose calls and messages keep their order."""

from __future__ import annotations

import asyncio
import socket
import time
from typing import Any

import pytest

from paramserver.server.rpc.time_slices import TimeSlice
from paramserver.wire.limits import TIME_SLICE_S
from paramserver.wire.transport.connection import Connection
from paramserver.wire.transport.data_channel import DataChannel


class Steps(list[Any]):
    def slow(self, name: Any) -> None:
        time.sleep(1.1 * TIME_SLICE_S)
        self.append(name)
        asyncio.get_running_loop().call_soon(self.append, "other")


def test_calls_that_are_ready_together_take_turns_with_others_and_can_be_cancelled() -> None:
    steps, own = Steps(), TimeSlice()

    async def work(number: int) -> int:
        await asyncio.sleep(0)
        steps.slow("slow")
        return number

    async def call(number: int) -> int:
        return await own.drive(work(number))

    async def scenario() -> None:
        *calls, last = (asyncio.create_task(call(number)) for number in range(4))
        while not steps:
            await asyncio.sleep(0)
        last.cancel()
        assert await asyncio.gather(*calls) == [0, 1, 2]
        with pytest.raises(asyncio.CancelledError):
            await last

    asyncio.run(scenario())
    assert steps == ["slow", "other"] * 3


def test_a_pause_lasts_until_others_have_had_a_turn_even_if_the_process_was_delayed() -> None:
    steps, own = Steps(), TimeSlice()

    async def scenario() -> None:
        own.run(steps.slow, "slow")
        # The operating system runs another process for longer than the pause.
        time.sleep(own.pause_s + TIME_SLICE_S)
        assert own.pause_s > 0
        await asyncio.sleep(0)
        assert own.pause_s < 0

    asyncio.run(scenario())


def test_a_channel_pauses_between_slow_messages_and_loses_none() -> None:
    steps, messages = Steps(), [b"a", b"b", bytes(1 << 20), b"c"]

    async def scenario() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            ends = socket.create_connection(listener.getsockname()), listener.accept()[0]
        for end in ends:
            end.setblocking(False)
        receive = TimeSlice().receiver(steps.slow, lambda: channels[0])
        channels: list[DataChannel] = [DataChannel(Connection(end), receive, lambda: None, print) for end in ends]
        for message in messages:
            channels[1].send(message)
        while len(steps) < 2 * len(messages):
            await asyncio.sleep(0.001)
        for channel in channels:
            channel.close()

    asyncio.run(scenario())
    assert steps == [step for message in messages for step in (message, "other")]
