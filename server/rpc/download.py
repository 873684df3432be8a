"""Streams θ or a snapshot to a client, and gives up on a client that stops reading.

A download keeps a version of the tables on all servers. Without a limit, a client that hangs would make them save old
rows until those take as much disk as the tables.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import TypeVar

from paramserver.server.rpc.caller import Context, named_key_of
from paramserver.server.rpc.time_slices import slice_of
from paramserver.wire.errors import Unreachable

T = TypeVar("T")

#: The time that a client may take to read one message. It is long because a client syncs each file before the next.
MAX_PAUSE_S = 600.0


async def download(messages: AsyncGenerator[T, None], context: Context) -> AsyncGenerator[T, None]:
    """Yield the messages, which another task produces. The servers release their tables when that task ends.

    The RPC's own task cannot release them, because gRPC does not let it end until the client reads again.

    Raises:
        Unreachable: if the client has paused for `MAX_PAUSE_S`. It then starts again.
    """
    #: None ends the messages.
    ready: asyncio.Queue[T | None] = asyncio.Queue()
    holder = named_key_of(context)
    producing = _produce(messages, ready)
    producer = asyncio.ensure_future(producing if holder is None else slice_of(holder.name).drive(producing))
    producer.add_done_callback(lambda _: ready.put_nowait(None))
    try:
        while (message := await ready.get()) is not None:
            yield message
            ready.task_done()
        producer.result()
    finally:
        if not producer.cancel() and not producer.cancelled():
            # Marks an error as retrieved: the client has left.
            producer.exception()


async def _produce(messages: AsyncGenerator[T, None], ready: asyncio.Queue[T | None]) -> None:
    async with aclosing(messages):
        async for message in messages:
            ready.put_nowait(message)
            try:
                async with asyncio.timeout(MAX_PAUSE_S):
                    await ready.join()
            except TimeoutError:
                raise Unreachable(f"the client has read nothing for {MAX_PAUSE_S:g} s, so the download ends") from None
