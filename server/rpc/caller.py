"""The caller of an RPC: its name for the log, and the errors that it gets."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from functools import cache
from typing import Any
from urllib.parse import unquote

import grpc

from paramserver.system.linux.progress import Meter, plain_ip, sockets
from paramserver.wire.errors import ParamserverError, status_code
from paramserver.wire.transport.address import split_address

Context = grpc.aio.ServicerContext[Any, Any]

#: Maximum length of the user's name, which is stored with the job.
LONGEST_USER = 256


def caller(context: Context) -> str:
    """Return the address of the caller."""
    # gRPC writes ipv4:127.0.0.1:50051 and ipv6:%5B::1%5D:50051.
    kind, _, address = unquote(context.peer()).partition(":")
    return address if kind in ("ipv4", "ipv6") else "a process on this machine"


def meter_of(context: Context) -> Meter:
    """Return a meter for what arrives on the caller's connection. Read it only during the RPC."""

    @cache
    def find() -> list[int]:
        kind, _, address = unquote(context.peer()).partition(":")
        if kind not in ("ipv4", "ipv6"):
            return []
        host, port = split_address(address)
        return [end.descriptor for end in sockets((port,)) if end.host == plain_ip(host)]

    return Meter(find)


class AbortOnError(AbstractAsyncContextManager["AbortOnError"]):
    """Ends an RPC with the status code and the message of a `ParamserverError`."""

    def __init__(self, context: Context) -> None:
        self._context = context

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, ParamserverError):
            await self._context.abort(status_code(error), str(error))
