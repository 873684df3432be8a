"""Makes a stream of replies look like a call of gRPC."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any


class StreamCall:
    """Imitates `grpc.aio.UnaryStreamCall`. Its replies are produced on demand, so there is nothing to cancel."""

    def __init__(self, replies: AsyncIterator[Any]) -> None:
        self._replies = replies

    def __aiter__(self) -> AsyncIterator[Any]:
        return self._replies

    def cancel(self) -> None:
        pass
