"""Delays Python's exit until pyarrow's threads have released the Python objects that a reader was given.

These threads may release an object shortly after the reader has finished, and they need the GIL for it. If Python is
shutting down by then, it ends the thread, and that aborts the process with "terminate called".
"""

from __future__ import annotations

import atexit
import io
import time
from typing import Any, TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")

#: The longest delay. A reader that is still open never releases its objects.
_EXIT_TIMEOUT_S = 2.0

_tracked: WeakValueDictionary[int, Any] = WeakValueDictionary()


def tracked(value: T) -> T:
    """Return an object that only pyarrow will refer to, and make Python wait for its release before it exits."""
    _tracked[id(value)] = value
    return value


class TrackedStream(io.BufferedIOBase):
    """Wraps a binary stream for pyarrow. The wrapper and the blocks that it returns are `tracked`."""

    def __init__(self, stream: io.BufferedIOBase) -> None:
        self._stream = stream
        tracked(self)

    def readable(self) -> bool:
        """Return True."""
        return True

    def read(self, count: int | None = None, /) -> Any:
        """Read `count` bytes, or fewer at the end of the stream."""
        # Bytes cannot have weak references.
        return tracked(memoryview(self._stream.read(count)))


@atexit.register
def _wait_for_release() -> None:
    deadline = time.monotonic() + _EXIT_TIMEOUT_S
    while _tracked and time.monotonic() < deadline:
        time.sleep(0.001)
