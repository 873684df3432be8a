"""Guards every RPC: checks the caller's key, protocol and limit of calls before reading a request, then its fields.

It also ends the open calls of a key that is no longer valid, and answers every call whose handler is cancelled.
`TrainingService` decodes and checks its own messages.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import grpc
from google.protobuf.message import DecodeError, Message

from paramserver.server.rpc.caller import (
    AbortOnError,
    Context,
    abort_cancelled,
    log_refusal,
    meter_of,
    named_key_of,
    next_message,
    peer_endpoint,
)
from paramserver.server.rpc.permissions import check_role
from paramserver.server.rpc.time_slices import slice_of
from paramserver.server.storage.key_list import KeyList
from paramserver.system.linux.progress import Endpoint, connections, disconnect
from paramserver.v1.pull_push_pb2 import PushRequest
from paramserver.wire.errors import ParamserverError, ProtocolError, RequestError, Unreachable
from paramserver.wire.limits import LARGE_CALLS, MAX_OPEN_CALLS, MAX_OPEN_LARGE_CALLS, MAX_VIEWER_MESSAGE_BYTES
from paramserver.wire.logs import warn_once
from paramserver.wire.security.certificates import signing_key
from paramserver.wire.security.keys import accepted_keys
from paramserver.wire.security.named_keys import ROOT, Holder
from paramserver.wire.transport.bounds import check_encoding, check_fields
from paramserver.wire.transport.grpc_channels import protocol_of
from paramserver.wire.versions import PROTOCOL, check_protocol

log = logging.getLogger(__name__)

#: Seconds between checks of the server's key files.
_KEY_CHECK_INTERVAL_S = 0.5

#: Workers make these calls in every step. Like the messages on a stream, they rely on the last check of the key files.
#: All other calls read the files again.
_PER_STEP_CALLS = "/paramserver.pullpush.v1.ParameterService/Pull", "/paramserver.pullpush.v1.ParameterService/Push"

#: Plain stubs and tools such as grpcurl may make these calls without naming a version of the protocol.
_OPEN_TO_PLAIN_STUBS = (
    "/paramserver.pullpush.",
    "/paramserver.v1.TrainingService/",
    "/paramserver.v1.ControlService/",
    "/grpc.",
)

#: What a refusal calls the callers of these services. All others are clients.
_CALLERS = {"/paramserver.v1.WorkerService": "the worker", "/paramserver.v1.PartitionService": "the coordinator"}


class _Call(NamedTuple):
    method: str
    peer: str
    #: None if the caller uses the server's own key (current or previous).
    holder: Holder | None
    #: The peer's certificate chain in PEM format; empty with `--insecure`.
    certificates: bytes


class Guard(grpc.aio.ServerInterceptor):
    """Intercepts the calls to all services of a server. Belongs to the event loop."""

    def __init__(self) -> None:
        #: Empty until `use` is called, so that no named key is accepted.
        self._keys = KeyList()
        self._server_keys = accepted_keys()
        #: The tasks of the open calls.
        self._calls: dict[asyncio.Task[Any], _Call] = {}
        #: The number of open calls of each named key, counted separately for each of `LARGE_CALLS`.
        self._open_call_counts = Counter[tuple[Holder, str]]()
        #: Calls cancelled because their key became invalid, with the error to send to each caller.
        self._cancelled_calls: dict[asyncio.Task[Any], ParamserverError] = {}

    def use(self, keys: KeyList) -> None:
        """Accept the keys of a list, and follow its changes."""
        self._keys = keys
        keys.on_change.append(self._end_invalid_calls)

    async def watch(self, port: int, max_connections: int) -> None:
        """Until cancelled, end the calls of a deleted server key, and keep room for new connections to a port.

        Idle connections are closed once half the limit is in use, because a revoked key still passes the handshake.
        """
        idle: set[Endpoint] = set()
        while self._server_keys:
            await asyncio.sleep(_KEY_CHECK_INTERVAL_S)
            self._read_server_keys()
            ends = connections(port, at_least=max_connections // 2)
            previously_idle = idle
            used = {
                peer_endpoint(call.peer)
                for task, call in self._calls.items()
                if ends and task not in self._cancelled_calls
            }
            idle = {end for end in ends if (end.host, end.port) not in used}
            for end in idle & previously_idle:
                crowded = f"there are more than {max_connections // 2} connections, so idle ones are closed"
                warn_once(log, f"{crowded}. If they belong to your workers, raise the server's `ulimit -Hn`")
                disconnect(end)

    def _read_server_keys(self) -> None:
        # If the key file is unusable, the server continues with the last keys, as in the handshake.
        with suppress(RequestError):
            if (keys := accepted_keys()) != self._server_keys:
                self._server_keys = keys
                self._end_invalid_calls()

    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        """Return the handler of an RPC, with the checks around it."""
        if (handler := await continuation(details)) is None:
            if protocol_of(details.invocation_metadata) in (None, PROTOCOL):
                return None
            # The call may exist in the caller's version, so name the versions instead of answering UNIMPLEMENTED.
            return grpc.stream_stream_rpc_method_handler(partial(_refuse_unknown_call, details.method))
        # Treat every request as a stream, or gRPC would wait for the request before calling the guard.
        kind = "stream_stream" if handler.response_streaming else "stream_unary"
        decode = handler.request_deserializer
        # Skip validation for coordinator commands: they require the server's own key and are on the hot path.
        if decode is not None and ".PartitionService/" not in details.method:
            decode = partial(self._decode_within_limit, type(decode(b"")))
        make = getattr(grpc, f"{kind}_rpc_method_handler")
        return make(partial(self._call, details.method, handler), decode, handler.response_serializer)

    def _decode_within_limit(self, kind: type[Message], data: bytes) -> Message:
        # gRPC decodes a request in the task that reads it. A viewer's requests are read in the task of their call.
        task = asyncio.current_task()
        holder = self._calls[task].holder if task in self._calls else None
        if holder is not None and holder.role == "viewer" and len(data) > MAX_VIEWER_MESSAGE_BYTES:
            raise RequestError(
                f"the key {holder.name} has the role viewer, so its messages may have at most "
                f"{MAX_VIEWER_MESSAGE_BYTES:,} bytes, but this one has {len(data):,}"
            )
        return _decode(kind, data)

    async def _call(self, method: str, handler: Any, request: Any, context: Context) -> Any:
        task = asyncio.current_task()
        assert task is not None
        async with AbortOnError(context, method):
            auth = context.auth_context()
            # The first certificate is the one whose private key the peer has.
            certificates = b"".join((*auth.get("x509_pem_cert", ()), *auth.get("x509_pem_cert_chain", ())))
            call = _Call(method, context.peer(), named_key_of(context), certificates)
            self._admit(call)
            _check_protocol(method, context)
            with self._count_open_call(call.holder, method):
                self._calls[task] = call
                try:
                    answer = self._read_and_answer(call, handler, request, context)
                    # An abort inside `except` would keep the handler's variables until the next garbage collection.
                    with suppress(asyncio.CancelledError):
                        return await (answer if call.holder is None else slice_of(call.holder.name).drive(answer))
                    return await abort_cancelled(context, self._cancelled_calls.get(task))
                finally:
                    del self._calls[task]
                    self._cancelled_calls.pop(task, None)

    async def _read_and_answer(self, call: _Call, handler: Any, request: Any, context: Context) -> Any:
        if not handler.request_streaming:
            if (request := await next_message(aiter(request), meter_of(context))) is None:
                raise RequestError("the call has no request")
            # Check again: an attacker could open a call with a stolen key and complete it just after key rotation.
            self._admit(call)
        return await _run_handler(handler, request, context)

    def _admit(self, call: _Call) -> None:
        keys = self._server_keys
        # The handshake may have accepted a key that was added after the last check.
        if call.method not in _PER_STEP_CALLS or (keys and signing_key(call.certificates, keys) is None):
            self._read_server_keys()
        self._check(call)

    def _check(self, call: _Call) -> None:
        keys = self._server_keys
        signer = signing_key(call.certificates, keys) if keys else None
        if keys and signer is None:
            # `Unreachable` makes the peer reload its key file, so a peer on this machine picks up the new key.
            raise Unreachable("the server's key has changed, and this connection was made with the old one")
        if call.holder is not None:
            self._keys.check(call.holder)
        check_role(call.holder, call.method, is_outdated=signer in keys[1:])

    @contextmanager
    def _count_open_call(self, holder: Holder | None, method: str) -> Iterator[None]:
        if holder is None:
            yield
            return
        is_large = method.rpartition(".")[2] in LARGE_CALLS
        kind = f"{method.rpartition('/')[2]} calls" if is_large else "calls"
        limit = MAX_OPEN_LARGE_CALLS if is_large else MAX_OPEN_CALLS[holder.role]
        if self._open_call_counts[holder, kind] >= limit:
            # Raise `Unreachable` so that clients and workers retry.
            raise Unreachable(
                f"the key {holder.name} has {limit} {kind} open, which is its limit: wait until one has ended, or give "
                "each machine its own key"
            )
        self._open_call_counts[holder, kind] += 1
        try:
            yield
        finally:
            self._open_call_counts[holder, kind] -= 1

    def _end_invalid_calls(self) -> None:
        # Skip the current call, so that an admin who revokes their own key still gets a response.
        for task in self._calls.keys() - self._cancelled_calls.keys() - {asyncio.current_task()}:
            call = self._calls[task]
            try:
                self._check(call)
            except ParamserverError as error:
                self._cancelled_calls[task] = error
                task.cancel(f"its key {ROOT if call.holder is None else call.holder.name} is no longer valid")


def _check_protocol(method: str, context: Context) -> None:
    protocol = protocol_of(context.invocation_metadata())
    # A worker's stream is checked when it joins, so that the status can name the worker that was refused.
    if method == "/paramserver.v1.TrainingService/Train":
        return
    if protocol is None and method.startswith(_OPEN_TO_PLAIN_STUBS):
        return
    try:
        check_protocol(_CALLERS.get(method.rpartition("/")[0], "the client"), protocol)
    except ProtocolError as error:
        log_refusal(context, "protocol", error)
        raise


async def _refuse_unknown_call(method: str, _requests: Any, context: Context) -> None:
    async with AbortOnError(context):
        _check_protocol(method, context)


def _decode(kind: type[Message], data: bytes) -> Message:
    try:
        check_encoding(data, kind)
        message = kind.FromString(data)
    except (DecodeError, IndexError) as error:
        raise RequestError(f"a message of {len(data):,} bytes is not a valid {kind.__name__}: {error}") from None
    check_fields(message)
    if kind is PushRequest:
        # `ByteSize` would copy the gradient. The check below would not help, since a valid push may have any size.
        return message
    # Copy a message that shrank a lot: protobuf would hold the memory of the removed fields for the whole call.
    return kind.FromString(message.SerializeToString()) if 2 * message.ByteSize() < len(data) else message


async def _run_handler(handler: Any, request: Any, context: Context) -> Any:
    """Run a handler, which returns its response, yields its responses, or writes them itself."""
    if handler.response_streaming:
        # Send the metadata now. Otherwise gRPC sends it with the first response, and cannot abort the call during that
        # write.
        await context.send_initial_metadata(())
    behaviour = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
    result = behaviour(request, context)
    if not inspect.isasyncgen(result):
        return await result
    async with aclosing(result):
        async for response in result:
            await context.write(response)
    return None
