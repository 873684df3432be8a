"""Which thread uses each open connection, so that a server can refuse a job that would wait for its own thread."""

from __future__ import annotations

import threading

#: By the `id()` of each open connection: the thread that used it last, and the id of its job.
_holders: dict[int, tuple[threading.Thread, str]] = {}


def hold(connection: object, job_id: str) -> None:
    """Record that this thread now uses a connection."""
    _holders[id(connection)] = threading.current_thread(), job_id


def release(connection: object) -> None:
    """Forget a connection that is closed."""
    _holders.pop(id(connection), None)


def ids() -> list[str]:
    """Return the ids of the jobs whose connections this thread uses, on any server."""
    # Iterate over a copy, because other threads may connect meanwhile.
    return sorted({job_id for thread, job_id in _holders.copy().values() if thread is threading.current_thread()})
