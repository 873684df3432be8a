"""A channel fails if its peer leaves several pings in a row unanswered, and only then."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from paramserver.wire.errors import ParamserverError, Unreachable
from paramserver.wire.transport.framing import Message
from paramserver.wire.transport.pings import MAX_UNANSWERED, Pings


class Channel:
    """The part of a data channel that pings use."""

    def __init__(self) -> None:
        self.received = 0
        #: Bytes that the kernel holds, until somebody reads them.
        self.held = 0
        self.is_open = self.is_drained = True
        self.outbox: deque[tuple[Message, ...]] = deque()
        self.failures: list[ParamserverError] = []

    def read(self) -> None:
        self.received, self.held = self.received + self.held, 0

    def send(self, message: Message) -> None:
        self.outbox.append((message,))
        assert self.outbox[-1] == (b"",)

    def fail(self, error: ParamserverError) -> None:
        self.is_open = False
        self.failures.append(error)


def conversation(talk: Callable[[Channel, Pings], None], expects_answers: bool) -> Channel:
    async def run() -> Channel:
        channel: Any = Channel()
        pings = Pings(channel, expects_answers)
        talk(channel, pings)
        pings.stop()
        return channel  # type: ignore[no-any-return]

    return asyncio.run(run())


def test_a_peer_that_answers_occasionally_is_alive() -> None:
    def talk(channel: Channel, pings: Pings) -> None:
        for _ in range(5):
            for _ in range(MAX_UNANSWERED - 1):
                pings._ping()
            channel.held = 4
            pings._ping()

    channel = conversation(talk, expects_answers=True)
    assert not channel.failures
    assert len(channel.outbox) == 5 * MAX_UNANSWERED


def test_a_silent_peer_fails_the_channel() -> None:
    def talk(channel: Channel, pings: Pings) -> None:
        for number in range(MAX_UNANSWERED):
            assert not channel.failures, number
            pings._ping()

    (failure,) = conversation(talk, expects_answers=True).failures
    assert isinstance(failure, Unreachable)
    assert str(failure).startswith("no answer for ")


def test_the_answering_end_replies_to_each_ping_and_never_fails() -> None:
    def talk(channel: Channel, pings: Pings) -> None:
        for _ in range(3 * MAX_UNANSWERED):
            pings._ping()
        assert not channel.outbox
        channel.held = 4
        pings._ping()
        pings._ping()

    channel = conversation(talk, expects_answers=False)
    assert not channel.failures
    assert len(channel.outbox) == 1


def test_no_ping_is_queued_behind_a_message() -> None:
    def talk(channel: Channel, pings: Pings) -> None:
        channel.is_drained = False
        pings._ping()

    assert not conversation(talk, expects_answers=True).outbox
