"""What a server process has done since it started."""

from __future__ import annotations

from dataclasses import dataclass, field

from paramserver.wire.job.timing import Seconds


@dataclass(slots=True)
class Totals:
    """Sums over all jobs and workers, past and present. Unlike the numbers in the status, they never decrease.

    Steps that are repeated after a failure count again. Steps that are restored from disk do not count.
    """

    #: Steps that jobs have finished.
    steps: int = 0
    #: Examples in the applied gradients.
    examples: int = 0
    #: Tensor bytes, as in `Session`.
    bytes_received: int = 0
    bytes_sent: int = 0
    bytes_shared: int = 0
    #: The time of all workers in training.
    seconds: Seconds = field(default_factory=Seconds)
    #: Number of `worker_died` lines in the log.
    deaths: int = 0
