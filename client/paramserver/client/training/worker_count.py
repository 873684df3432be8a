"""Decides whether `train` starts worker processes, and how many, if the user has not set `workers`."""

from __future__ import annotations

import os
from pathlib import Path

from paramserver.client.local.in_process import InProcessClient
from paramserver.wire.job import Job

#: A run with a directory gets workers if it takes longer than this, because it cannot be resumed otherwise.
LONG_S = 60.0

#: Larger files are read only by worker processes.
LARGE_BYTES = 100_000_000


def default_workers(job: Job) -> int:
    """Return the number of workers that can compute at the same time."""
    return min(len(os.sched_getaffinity(0)), job.data.shards)


def needs_workers(job: Job, base: Path) -> bool:
    """Return whether a job needs worker processes from the start, because of several servers or large data."""
    path = base / os.path.expanduser(job.data.source)
    files = path.iterdir() if path.is_dir() else [path]
    return job.server.partitions > 1 or sum(file.stat().st_size for file in files if file.is_file()) > LARGE_BYTES


def workers_pay_off(client: InProcessClient, workers: int, has_directory: bool) -> bool:
    """Train in this process for a moment, and return whether worker processes should take over."""
    if workers == 1:
        return False
    forecast = client.forecast(workers)
    return forecast.saved_s > 0 or (has_directory and forecast.left_s > LONG_S)
