"""A stream ends when the peer falls silent, and retries end when the server stays unreachable."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from types import SimpleNamespace

import grpc
import pytest

from paramserver.client.connection import retry
from paramserver.client.connection.retry import RetryPolicy, stream_replies
from paramserver.wire.errors import Unreachable


class Counting(Iterator[int]):
    """A call that sends a given number of replies and then falls silent."""

    def __init__(self, count: int) -> None:
        self._left = count
        self.cancelled = threading.Event()

    def __next__(self) -> int:
        self._left -= 1
        if self._left < 0:
            assert self.cancelled.wait(5.0), "nobody ends a call that has fallen silent"
            raise ConnectionError
        return self._left

    def cancel(self) -> None:
        self.cancelled.set()


def test_one_watchdog_thread_covers_all_replies_of_a_call(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[threading.Thread] = []
    start = threading.Thread.start

    def note(self: threading.Thread) -> None:
        started.append(self)
        start(self)

    monkeypatch.setattr(threading.Thread, "start", note)
    received: list[int] = []
    with pytest.raises(ConnectionError):
        received.extend(stream_replies(Counting(500), 0.1, "unix:none"))
    assert len(received) == 500
    assert len(started) == 1
    started[0].join(5.0)
    assert not started[0].is_alive()


def test_a_call_may_be_silent_for_ever() -> None:
    call = Counting(2)
    received = stream_replies(call, math.inf, "unix:none")
    next(received)
    # An exception in the watchdog's thread would fail the test.
    assert not call.cancelled.wait(0.1)
    received.close()


def test_a_slow_consumer_does_not_time_out_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(retry, "time", SimpleNamespace(monotonic=lambda: now))
    call = Counting(2)
    received = stream_replies(call, 0.02, "unix:none")
    next(received)
    now += 100
    assert not call.cancelled.wait(0.1)
    assert next(received) == 0
    received.close()
    assert call.cancelled.is_set()


class Refused(grpc.RpcError):
    """The error of a call to an unreachable server."""

    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.UNAVAILABLE

    def details(self) -> str:
        return "refused"


def test_the_timeout_excludes_the_time_in_which_a_server_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0

    class Clock:
        monotonic = staticmethod(lambda: now)
        sleep = staticmethod(lambda _: None)

    def pass_time(function_s: float, other_s: float) -> None:
        nonlocal now

        def locate() -> str:
            nonlocal now
            now += function_s
            return "127.0.0.1:1"

        policy = RetryPolicy(locate, timeout_s=10)
        now += other_s
        policy.pause_after(Refused())

    monkeypatch.setattr(retry, "time", Clock)
    monkeypatch.setattr(retry, "check_key", lambda _: None)
    pass_time(function_s=100, other_s=9)
    with pytest.raises(Unreachable):
        pass_time(function_s=0, other_s=11)
