"""Retries calls while a server restarts, up to a deadline."""

from __future__ import annotations

import logging
import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from random import Random
from typing import Any, TypeVar

import grpc

from paramserver.system.linux.progress import Meter, sockets
from paramserver.wire.errors import Unreachable, from_rpc_error
from paramserver.wire.logs import OUTAGE_LOG_DELAY_S, duration
from paramserver.wire.security.printable import printable
from paramserver.wire.transport.address import Server, addresses_of, likely_cause, port_of
from paramserver.wire.transport.forks import check_not_forked
from paramserver.wire.transport.grpc_channels import KEEPALIVE_OPTIONS
from paramserver.wire.transport.grpc_channels import open_channel as new_channel
from paramserver.wire.transport.handshake import check_key

T = TypeVar("T")

log = logging.getLogger(__name__)

#: Not Python's global generator: a draw from that one would change the random numbers of the caller's program.
random = Random()

#: How long a client waits for a server that has its job: long enough for the server's machine to reboot.
OUTAGE_TIMEOUT_S = 600.0

#: A call logs nothing about waiting if its timeout is no longer than this.
SHORT_TIMEOUT_S = 30.0
#: Time between reminders that the client is still waiting.
REMINDER_INTERVAL_S = 120.0
#: Time between reconnects during an outage. An open channel looks up an unknown name only every two minutes.
_RECONNECT_INTERVAL_S = 5.0

#: By default gRPC waits up to two minutes between attempts to connect. A server restarts much faster.
_CHANNEL_OPTIONS = (
    ("grpc.initial_reconnect_backoff_ms", 50),
    # Despite its name, this limits the time of one attempt. A handshake on a busy, slow link takes seconds.
    ("grpc.min_reconnect_backoff_ms", 5000),
    ("grpc.max_reconnect_backoff_ms", 250),
    # Pings detect a dead or frozen server even during calls that have no deadline, see `ControlClient._call`.
    *KEEPALIVE_OPTIONS,
    # Otherwise the first call after a pause could find a dead connection, and wait for its ping.
    ("grpc.keepalive_permit_without_calls", 1),
    # Lift the size limit, which the status of a job with tens of thousands of shards could exceed.
    ("grpc.max_receive_message_length", -1),
)

#: Sets the milliseconds between connection attempts while no call is waiting; the default is 5 s. gRPC before 1.80
#: needs this variable, reads it when the process opens its first channel, and has no channel option for it.
_POLL_VARIABLE = "GRPC_CLIENT_CHANNEL_BACKUP_POLL_INTERVAL_MS"

#: Pause between attempts to read the address of a server.
_ADDRESS_POLL_INTERVAL_S = 0.1

_INITIAL_BACKOFF_S = 0.05
_MAX_BACKOFF_S = 0.5


def open_channel(address: str) -> grpc.Channel:
    """Return a channel to a server. The environment of the process does not change."""
    before = os.environ.get(_POLL_VARIABLE)
    os.environ.setdefault(_POLL_VARIABLE, "200")
    try:
        return new_channel(address, _CHANNEL_OPTIONS)
    finally:
        if before is None:
            os.environ.pop(_POLL_VARIABLE, None)


def wait_for_address(server: Server, timeout_s: float, check: Callable[[], None] | None = None) -> str:
    """Return the address of a server that may still be starting; raise `Unreachable` after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            return addresses_of(server)[0]
        except Unreachable:
            if time.monotonic() >= deadline:
                raise
        if check is not None:
            check()
        time.sleep(_ADDRESS_POLL_INTERVAL_S)


class RetryPolicy:
    """The deadline of a call, and the pauses between attempts.

    Args:
        locate: returns the server's address. Called after each failed attempt, because the server may have moved.
        timeout_s: seconds without an answer after which the server counts as unreachable.
        check: called before each pause; may raise to stop waiting.
        reconnect: replaces the channel. Called now and then during a long outage.
        on_answer: called when the server has answered.
    """

    def __init__(
        self,
        locate: Callable[[], str],
        timeout_s: float,
        check: Callable[[], None] | None = None,
        reconnect: Callable[[], None] = lambda: None,
        on_answer: Callable[[], None] = lambda: None,
    ) -> None:
        # A forked child may have inherited an open channel.
        check_not_forked()
        self._locate = locate
        self.timeout_s = timeout_s
        self._check = check
        self._reconnect = reconnect
        self._on_answer = on_answer
        #: When the current outage was last logged; None if it was not.
        self._logged_at: float | None = None
        self.reset()

    def reset(self, timeout_s: float | None = None) -> None:
        """Restart the deadline, with a new `timeout_s` if given."""
        self.timeout_s = self.timeout_s if timeout_s is None else timeout_s
        self._since = self._connected_at = time.monotonic()
        self._deadline = self._since + self.timeout_s
        self._pause_s = _INITIAL_BACKOFF_S

    def answered(self, timeout_s: float | None = None) -> None:
        """Record that the server has answered, and call `reset`."""
        if self._logged_at is not None:
            self._logged_at = None
            log.warning("the server is back after %s", duration(time.monotonic() - self._since))
        self._on_answer()
        self.reset(timeout_s)

    @property
    def left_s(self) -> float:
        """Seconds until the deadline. Never 0, which would make gRPC fail at once."""
        return max(self._deadline - time.monotonic(), 0.001)

    def call(self, attempt: Callable[[float], T]) -> T:
        """Retry an idempotent call until the server answers. `attempt` gets the remaining seconds.

        Raises:
            Unreachable: if the server does not answer in time.
            ParamserverError: if the server answers with an error.
        """
        while True:
            try:
                reply = attempt(self.left_s)
            except grpc.RpcError as failure:
                self.pause_after(failure)
            else:
                self.answered()
                return reply

    def pause_after(self, failure: grpc.RpcError) -> None:
        """Pause after a failed attempt, if another one can succeed.

        Raises:
            ParamserverError: if the server answered with an error or has another key, or the deadline has passed.
        """
        # A streaming call is its own error. Its traceback refers to it, and the cycle would keep the callers' frames.
        failure.__traceback__ = None
        before = time.monotonic()
        address = self._locate()
        # Extend the deadline by the time spent on the address lookup, which may block while the server moves.
        self._deadline += time.monotonic() - before
        # Treat CANCELLED as a timeout too, because `stream_replies` cancels a call when the server goes silent.
        is_timeout = failure.code() in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)
        if not is_timeout and not isinstance(from_rpc_error(failure, address), Unreachable):
            raise from_rpc_error(failure, address) from None
        # Checked every time, because the server may have been restarted with another key.
        check_key(address)
        if self._check is not None:
            self._check()
        if time.monotonic() >= self._deadline:
            reason = likely_cause(address) or ("" if is_timeout else failure.details() or failure.code().name)
            waited = f"no server answers at {address} within {self.timeout_s:g} s"
            raise Unreachable(f"{waited}: {reason}" if reason else waited) from None
        self._log_outage(address, "" if is_timeout else printable(failure.details() or ""))
        if time.monotonic() - self._connected_at > _RECONNECT_INTERVAL_S:
            self._connected_at = time.monotonic()
            self._reconnect()
        self.pause()

    def _log_outage(self, address: str, details: str) -> None:
        """Log why the client is waiting, unless the timeout is short."""
        now = time.monotonic()
        if self.timeout_s <= SHORT_TIMEOUT_S or now - self._since < OUTAGE_LOG_DELAY_S:
            return
        is_unlimited = math.isinf(self.timeout_s)
        if self._logged_at is None:
            waiting = "waiting for it" if is_unlimited else f"waiting up to {duration(self.timeout_s)} for it"
            if (cause := likely_cause(address)) or not details:
                log.warning("no server answers at %s; %s%s", address, waiting, f" ({cause})" if cause else "")
            else:
                # Include the details: the server may be running, but waiting for another server.
                log.warning("the server at %s is not ready; %s (%s)", address, waiting, details)
            self._logged_at = now
        elif now - self._logged_at >= REMINDER_INTERVAL_S:
            limit = "" if is_unlimited else f", for another {duration(self.left_s)}"
            log.warning("still waiting for the server at %s%s", address, limit)
            self._logged_at = now

    def pause(self) -> None:
        """Pause before the next attempt, longer each time, with jitter so that clients do not all retry at once."""
        time.sleep(min(self._pause_s * random.uniform(0.5, 1.0), self.left_s))
        self._pause_s = min(2 * self._pause_s, _MAX_BACKOFF_S)


def start_receive_meter(address: str) -> Meter:
    """Return a meter for the bytes that arrive from a server from now on."""
    meter = Meter(lambda: [end.descriptor for end in sockets((port_of(address),))])
    meter.idle_s()
    return meter


def stream_replies(call: Any, silence_s: float, address: str) -> Iterator[Any]:
    """Yield the replies of a streaming call. Cancel it after `silence_s` seconds in which nothing arrives.

    gRPC itself only has a deadline for the whole stream.

    Raises:
        grpc.RpcError: if the call fails; with code CANCELLED after a timeout.
    """
    #: Monotonic time; infinity while the caller handles a reply.
    deadline = time.monotonic() + silence_s
    ended = threading.Event()
    meter = start_receive_meter(address)
    # The thread ends a moment after the call, and must not keep it alive until then.
    guarded = weakref.ref(call)

    def guard() -> None:
        wait_s = silence_s
        while not ended.wait(min(wait_s, threading.TIMEOUT_MAX)):
            wait_s = min(deadline - time.monotonic(), silence_s)
            # Cancel only if the socket is idle too, because a large reply may still be arriving.
            if wait_s <= 0 and (wait_s := silence_s - meter.idle_s()) <= 0:
                if (silent := guarded()) is not None:
                    silent.cancel()
                return

    threading.Thread(target=guard, name="silence", daemon=True).start()
    try:
        for reply in call:
            deadline = math.inf
            yield reply
            deadline = time.monotonic() + silence_s
    finally:
        ended.set()
        call.cancel()
