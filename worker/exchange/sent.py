"""The gradients that a worker has pushed on its current streams."""

from __future__ import annotations

import logging

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.exchange.sums import Sum

log = logging.getLogger(__name__)


class SentPushes:
    """Remembers the last push of each shard, so that a repeated assignment is not computed twice."""

    def __init__(self) -> None:
        #: Lease term and step of the last push of each shard, unless it was refused.
        self._last: dict[int, tuple[int, int]] = {}
        #: The number of shards in the last push that began at each shard.
        self._counts: dict[int, int] = {}

    def add(self, total: Sum) -> None:
        """Note that a gradient or a sum is being pushed."""
        self._counts[total.first.shard] = len(total.addends)
        for addend in total.addends:
            self._last[addend.shard] = addend.term, addend.step

    def remove_repeated(self, work: pb.Work) -> list[pb.Assignment]:
        """Remove the assignments that are already done, and return the others.

        Computing again would overwrite a gradient that the server may be reading.
        """
        new = []
        # Iterating over a slice is much faster than over a repeated field.
        for assignment in work.assignments[:]:
            if self._last.get(assignment.shard) == (assignment.term, assignment.step):
                log.info("step %d of shard %d was already done", assignment.step, assignment.shard)
                work.assignments.remove(assignment)
            else:
                new.append(assignment)
        return new

    def refuse(self, shard: int, step: int) -> bool:
        """Forget a refused push, so that its steps can be redone; return whether it was the shard's latest push."""
        for other in range(shard + 1, shard + self._counts.get(shard, 1)):
            self._last.pop(other, None)
        return self._last.pop(shard, (0, -1))[1] == step
