"""Checks the caller's key at the start of every RPC, and ends the open calls of a key that is revoked.

Nothing here runs for each message of a worker, so training is as fast with a named key as without one.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any

import grpc

from paramserver.server.rpc.caller import AbortOnError, Context
from paramserver.server.rpc.permissions import check_role, log_refusal, named_key_of
from paramserver.server.storage.key_list import KeyList
from paramserver.wire.errors import NotAllowed, ParamserverError, status_code
from paramserver.wire.security.named_keys import Holder

#: The kinds of RPC, by whether their requests and their responses are streams.
_KINDS = {
    (False, False): "unary_unary",
    (False, True): "unary_stream",
    (True, False): "stream_unary",
    (True, True): "stream_stream",
}


class Guard(grpc.aio.ServerInterceptor):
    """Stands in front of all services of a server. Belongs to the event loop."""

    def __init__(self) -> None:
        #: Empty until `use` is called, so that no named key is accepted.
        self._keys = KeyList()
        #: The tasks of the open calls with named keys.
        self._calls: dict[asyncio.Task[Any], Holder] = {}
        #: The calls that were cancelled because of their key, and what their callers are told.
        self._ended: dict[asyncio.Task[Any], ParamserverError] = {}

    def use(self, keys: KeyList) -> None:
        """Accept the keys of a list, and follow its changes."""
        self._keys = keys
        keys.on_change.append(self._end_invalid_calls)

    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        """Return the handler of an RPC, with the checks around it."""
        if (handler := await continuation(details)) is None:
            return None
        kind = _KINDS[handler.request_streaming, handler.response_streaming]
        guarded = partial(self._call, details.method, getattr(handler, kind))
        make = getattr(grpc, f"{kind}_rpc_method_handler")
        return make(guarded, handler.request_deserializer, handler.response_serializer)

    async def _call(self, method: str, behaviour: Callable[..., Any], request: Any, context: Context) -> Any:
        async with AbortOnError(context):
            holder = self._admit(method, context)
        if holder is None:
            return await _answer(behaviour, request, context)
        task = asyncio.current_task()
        assert task is not None
        self._calls[task] = holder
        try:
            return await _answer(behaviour, request, context)
        except asyncio.CancelledError:
            if (error := self._ended.get(task)) is None:
                raise
            task.uncancel()
            # The call may have been aborted already.
            with suppress(grpc.aio.UsageError):
                await context.abort(status_code(error), str(error))
        finally:
            del self._calls[task]
            self._ended.pop(task, None)

    def _admit(self, method: str, context: Context) -> Holder | None:
        holder = None
        try:
            holder = named_key_of(context)
            if holder is not None:
                self._keys.check(holder)
            check_role(holder, method)
        except NotAllowed as error:
            log_refusal(context, "" if holder is None else holder.name, method, error)
            raise
        return holder

    def _end_invalid_calls(self) -> None:
        # An admin who revokes their own key still gets the answer.
        for task in self._calls.keys() - self._ended.keys() - {asyncio.current_task()}:
            try:
                self._keys.check(self._calls[task])
            except ParamserverError as error:
                self._ended[task] = error
                task.cancel(f"its key {self._calls[task].name} is no longer valid")


async def _answer(behaviour: Callable[..., Any], request: Any, context: Context) -> Any:
    """Run a handler, which returns its response, yields its responses, or writes them itself."""
    result = behaviour(request, context)
    if not inspect.isasyncgen(result):
        return await result
    async with aclosing(result):
        async for response in result:
            await context.write(response)
    return None
