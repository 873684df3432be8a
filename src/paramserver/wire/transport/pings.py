"""Pings on a data channel. They detect that the peer cannot be reached although the connection is still open.

TCP notices if a machine vanishes, but not if a proxy or a tunnel keeps the connection open and forwards nothing. The
worker therefore sends pings, and reconnects if nothing comes back.
"""

from __future__ import annotations

import asyncio
from typing import Protocol

from paramserver.wire.errors import Unreachable

#: Time between two pings.
PING_INTERVAL_S = 5.0

#: Number of pings without an answer after which the connection counts as broken. Several answers may be late if they
#: wait behind a large message or if the server is busy.
MAX_UNANSWERED = 4


class Channel(Protocol):
    """The part of a `DataChannel` that `Pings` uses."""

    @property
    def received(self) -> int: ...
    @property
    def is_open(self) -> bool: ...
    @property
    def is_drained(self) -> bool: ...
    def read(self) -> None: ...
    def send(self, message: bytes, /) -> None: ...
    def fail(self, error: Unreachable, /) -> None: ...


class Pings:
    """Sends a ping on a channel every `PING_INTERVAL_S` seconds.

    With `expects_answers`, the channel fails after `MAX_UNANSWERED` unanswered pings in a row. Otherwise this is the
    end that answers: it only sends a ping if something has arrived since its last one. It never fails because pings are
    missing, since a worker may be busy with a long call into a C library.
    """

    def __init__(self, channel: Channel, expects_answers: bool) -> None:
        self._channel = channel
        self._expects_answers = expects_answers
        #: `channel.received` at the last ping.
        self._received = channel.received
        self._unanswered = 0
        self._timer = asyncio.get_running_loop().call_later(PING_INTERVAL_S, self._ping)

    def stop(self) -> None:
        """Send no more pings."""
        self._timer.cancel()

    def _ping(self) -> None:
        channel = self._channel
        # Read first: the event loop has not reported small parts of a large message, or data that came while it was
        # busy.
        channel.read()
        if not channel.is_open:
            return
        has_received = channel.received > self._received
        self._received = channel.received
        self._unanswered = 0 if has_received else self._unanswered + 1
        if self._expects_answers and self._unanswered == MAX_UNANSWERED:
            silence_s = PING_INTERVAL_S * MAX_UNANSWERED
            reason = f"no answer for {silence_s:g} s: the other side may be frozen, or the network may be down"
            channel.fail(Unreachable(reason))
            return
        if channel.is_drained and (has_received or self._expects_answers):
            channel.send(b"")
        self._timer = asyncio.get_running_loop().call_later(PING_INTERVAL_S, self._ping)
