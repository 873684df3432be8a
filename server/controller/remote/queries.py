"""Questions to all partitions. Creating a query sends it; `result` may be called once all `answers` have arrived."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.server.controller.remote.remote_partition import RemotePartition
from paramserver.server.engine import events as ev
from paramserver.server.partition.norms import sum_of_squares
from paramserver.server.partition.partition import Partition


class NormQuery:
    """Asks for the squared norm of an update's gradient, bit-identical to what a single server would compute."""

    def __init__(self, partition: Partition, remotes: Sequence[RemotePartition], update: ev.Apply) -> None:
        assert partition.store is not None
        self._store = partition.store
        self._remotes = remotes
        self.answers = [remote.measure(update) for remote in remotes]
        self._local_sums, self._local_rows = partition.measure(update)

    def result(self) -> float:
        """Return the squared norm.

        Raises:
            RuntimeError: if another server has failed to compute its part.
        """
        parts = [self._local_sums]
        rows = list(self._local_rows)
        for remote, answer in zip(self._remotes, self.answers, strict=True):
            sums = answer.result().sums
            if sums.fault:
                raise RuntimeError(f"{remote.name}: {sums.fault}")
            parts.append(np.frombuffer(sums.values, self._local_sums.dtype))
            rows += sums.rows
        return sum_of_squares(self._store.layout, parts, rows, self._store.updater.averaged)


class ResultQuery:
    """Asks whether θ can be the result of the job."""

    def __init__(self, partition: Partition, remotes: Sequence[RemotePartition]) -> None:
        self.answers = [remote.why_unusable() for remote in remotes]
        self._local_fault = partition.why_unusable()

    def result(self) -> str:
        """Return the first fault that a partition has found; empty if there is none."""
        faults = [self._local_fault, *(answer.result().checked.fault for answer in self.answers)]
        return next((fault for fault in faults if fault), "")
