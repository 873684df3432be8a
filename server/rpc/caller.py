"""The caller of an RPC: its key and address, its messages, and the errors that it gets."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable
from contextlib import AbstractAsyncContextManager, suppress
from functools import cache
from typing import Any, TypeVar
from urllib.parse import unquote

import grpc

from paramserver.system.linux.progress import Meter, idle_timeout, normalise_ip, sockets
from paramserver.wire.errors import NotAllowed, ParamserverError, RequestError, Unreachable, status_code
from paramserver.wire.logs import event
from paramserver.wire.security.certificates import TLS_NAME
from paramserver.wire.security.named_keys import Holder, holder_of
from paramserver.wire.security.ownership import ADMIN, KeyIdentity
from paramserver.wire.transport.address import split_address

log = logging.getLogger(__name__)

T = TypeVar("T")
Context = grpc.aio.ServicerContext[Any, Any]

#: A call is aborted if the server is waiting for its next request and receives nothing for this long.
IDLE_TIMEOUT_S = 60.0

#: Error messages are truncated to this length: gRPC rejects a status over 8 KiB, and percent-encoding can triple the
#: size.
_MAX_ERROR_BYTES = 2600

#: Refusals of the same key and kind are logged at most once per interval.
REFUSAL_LOG_INTERVAL_S = 60.0

#: When a refusal was last logged, by key and kind. Peers cannot invent either of them, so this stays small.
_logged_at: dict[tuple[str, str], float] = {}


def named_key_of(context: Context) -> Holder | None:
    """Return the named key that the caller authenticated with in the TLS handshake.

    Returns:
        None if the caller has the server's own key, or the server runs with `--insecure`.

    Raises:
        NotAllowed: if the certificate is of neither kind.
    """
    auth = context.auth_context()
    if b"ssl" not in auth.get("transport_security_type", ()):
        return None
    subject = b" ".join(auth.get("x509_common_name", ())).decode(errors="replace")
    if subject == TLS_NAME:
        return None
    if (holder := holder_of(subject)) is None:
        raise NotAllowed(f"this server does not understand the certificate for {subject!r}: it may need an upgrade")
    return holder


def identity_of(context: Context) -> KeyIdentity:
    """Return the key of the caller."""
    holder = named_key_of(context)
    return ADMIN if holder is None else KeyIdentity(holder.name, holder.role)


def caller_address(context: Context) -> str:
    """Return the address of the caller."""
    # gRPC writes ipv4:127.0.0.1:50051 and ipv6:%5B::1%5D:50051.
    kind, _, address = unquote(context.peer()).partition(":")
    return address if kind in ("ipv4", "ipv6") else "a process on this machine"


def peer_endpoint(peer: str) -> tuple[str, int]:
    """Return the IP address and the port in gRPC's name of a peer; "" and 0 for a Unix socket."""
    kind, _, address = unquote(peer).partition(":")
    host, port = split_address(address) if kind in ("ipv4", "ipv6") else ("", 0)
    ip = normalise_ip(host) if host else ""
    return ip, port


def meter_of(context: Context) -> Meter:
    """Return a meter for what arrives on the caller's connection. Read it only during the RPC."""

    @cache
    def find() -> list[int]:
        host, port = peer_endpoint(context.peer())
        return [end.descriptor for end in sockets((port,)) if end.host == host] if port else []

    return Meter(find)


async def next_message(messages: AsyncIterator[T], meter: Meter) -> T | None:
    """Return the next request of a call; None at its end. Raise `RequestError` if the caller stays silent."""
    try:
        async with idle_timeout(IDLE_TIMEOUT_S, meter):
            return await anext(messages, None)
    except TimeoutError:
        raise RequestError(f"the client has sent nothing for {IDLE_TIMEOUT_S:g} s") from None


async def run_to_completion(change: Awaitable[T]) -> T:
    """Await a change even if the caller disconnects. The RPC stays open until then, so changes cannot pile up."""
    task = asyncio.ensure_future(change)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        with suppress(ParamserverError):
            await asyncio.shield(task)
        raise


async def abort(context: Context, error: ParamserverError) -> None:
    """End an RPC with the status code and the message of an error."""
    # Force the message to valid UTF-8: it may quote a peer, and gRPC hangs on invalid text.
    text = str(error).encode(errors="backslashreplace")[:_MAX_ERROR_BYTES].decode(errors="ignore")
    # Drop the traceback: its frames reference the request, and gRPC would keep them alive until the next garbage
    # collection.
    error.__traceback__ = error.__context__ = None
    await context.abort(status_code(error), text)


async def abort_cancelled(context: Context, error: ParamserverError | None = None) -> None:
    """End an RPC whose handler was cancelled, with `error` or else with UNAVAILABLE, which makes the caller retry.

    gRPC sends no status for a cancelled handler, because it assumes that the caller has left. But the server also
    cancels handlers, and so does a call to another server whose channel is closed. If the RPC has already ended, the
    status goes nowhere.
    """
    # The call may have been aborted already.
    with suppress(grpc.aio.UsageError):
        await abort(context, error or Unreachable("the server has interrupted the call"))


class AbortOnError(AbstractAsyncContextManager["AbortOnError"]):
    """Ends an RPC that raises a `ParamserverError`, and logs refusals of each `kind`."""

    def __init__(self, context: Context, kind: str = "owner") -> None:
        self._context = context
        self._kind = kind

    async def __aexit__(self, _type: object, error: BaseException | None, traceback: object) -> None:
        # gRPC keeps this frame alive after an abort, and the traceback references the request; see `abort`.
        del traceback
        if isinstance(error, NotAllowed):
            log_refusal(self._context, self._kind, error)
        if isinstance(error, ParamserverError):
            await abort(self._context, error)


def log_refusal(context: Context, kind: str, error: ParamserverError) -> None:
    """Log why a call is refused, unless a refusal of the same key and kind was logged recently."""
    key = ""
    now = time.monotonic()
    address = caller_address(context)
    with suppress(NotAllowed):
        key = identity_of(context).name
    if now - _logged_at.get((key, kind), -math.inf) >= REFUSAL_LOG_INTERVAL_S:
        _logged_at[key, kind] = now
        fields = event("call_refused", key=key, address=address, reason=str(error))
        log.warning("a call from %s was refused: %s", address, error, extra=fields)
