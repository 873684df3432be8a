"""How far this process has come in reading data."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def reading(total_bytes: int) -> Iterator[Callable[[int], None]]:  # noqa: ARG001
    """Announce that files of this size are being read. Call the result with the number of bytes read so far."""
    yield lambda _done_bytes: None
