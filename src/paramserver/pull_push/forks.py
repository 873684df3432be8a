"""Lets a worker fork children, such as those of a data loader, and refuses connections in these children."""

from __future__ import annotations

import os

from paramserver.wire.errors import RequestError

#: The process that has called `connect`. A forked child inherits this value.
_worker_pid: int | None = None


def allow_forks() -> None:
    """Keep gRPC from starting its threads again in forked children, where they crash.

    gRPC reads this setting when the process opens its first connection.
    """
    global _worker_pid
    _worker_pid = _worker_pid or os.getpid()
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")


def check_not_forked() -> None:
    """Raise `RequestError` in a process that was forked from a worker, because gRPC would hang there."""
    if _worker_pid not in (None, os.getpid()):
        raise RequestError(
            "this process was forked after its parent had called ps.connect, so it cannot use gRPC. Start it before "
            'that call, or with multiprocessing.get_context("spawn")'
        )
