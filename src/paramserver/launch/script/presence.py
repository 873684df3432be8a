"""Tells a server that somebody still needs it, although none of their processes may be connected at the moment."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress

import grpc

from paramserver.client.connection.status import Status
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import ControlServiceStub, LoopServiceStub
from paramserver.wire.errors import ParamserverError
from paramserver.wire.transport.address import addresses_of
from paramserver.wire.transport.grpc_channels import open_channel

#: Pause between two requests, and the longest wait for an answer.
EVERY_S, _ANSWER_S = 2.0, 5.0


def _channel(server: str) -> grpc.Channel:
    # Otherwise a new channel could inherit the backoff of an earlier one.
    return open_channel(addresses_of(server)[0], [("grpc.use_local_subchannel_pool", 1)])


def keep_open(server: str, name: str = "", seconds: float = 0.0) -> dict[str, float] | None:
    """Send one request, see `KeepOpen` in the protocol. Return its `left_s`; None if the server does not answer."""
    with suppress(grpc.RpcError, ParamserverError), _channel(server) as channel:
        stub = LoopServiceStub(channel)  # type: ignore[no-untyped-call]
        return dict(stub.KeepOpen(pb.KeepOpenRequest(name=name, seconds=seconds), timeout=_ANSWER_S).left_s)
    return None


def status_of(server: str) -> Status | None:
    """Ask a server for its status once; None if it does not answer."""
    with suppress(grpc.RpcError, ParamserverError), _channel(server) as channel:
        stub = ControlServiceStub(channel)  # type: ignore[no-untyped-call]
        return Status(stub.Status(pb.StatusRequest(), timeout=_ANSWER_S))
    return None


def stop_job(server: str, reason: str) -> bool:
    """Ask a server once to stop its job, and return whether it has. Unlike `Client`, any thread of a command may."""
    with suppress(grpc.RpcError, ParamserverError), _channel(server) as channel:
        stub = ControlServiceStub(channel)  # type: ignore[no-untyped-call]
        stub.Stop(pb.StopRequest(reason=reason, interrupt=True), timeout=_ANSWER_S)
        return True
    return False


class Presence:
    """A thread that repeats `keep_open` until `close`.

    Args:
        seconds: how long the server's launcher waits if the requests stop without `close`.
        after_answer: called in the thread, with the result of `keep_open`.
    """

    def __init__(
        self, server: str, name: str, seconds: float, after_answer: Callable[[dict[str, float]], None] = lambda _: None
    ) -> None:
        self._server, self._name, self._seconds, self._after_answer = server, name, seconds, after_answer
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="paramserver-presence", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while True:
            if (answer := keep_open(self._server, self._name, self._seconds)) is not None:
                self._after_answer(answer)
            if self._is_closed.wait(EVERY_S):
                keep_open(self._server, self._name)
                return

    def close(self) -> None:
        """Tell the server that it is no longer needed."""
        self._is_closed.set()
        self._thread.join()
