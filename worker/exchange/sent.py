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
        self._counts[total.addends[0].push.shard] = len(total.addends)
        for push, _ in total.addends:
            self._last[push.shard] = push.term, push.step

    def remove_repeated(self, work: pb.Work) -> bool:
        """Remove the assignments that are already done; return whether that leaves none.

        Computing again would overwrite a gradient that the server may be reading.
        """
        repeated = [each for each in work.assignments if self._last.get(each.shard) == (each.term, each.step)]
        if not repeated:
            return False
        log.info("%d of %d assignments were already done", len(repeated), len(work.assignments))
        for assignment in repeated:
            work.assignments.remove(assignment)
        return not work.assignments

    def refuse(self, shard: int, step: int) -> bool:
        """Forget a refused push, so that its steps can be redone; return whether it was the shard's latest push."""
        for other in range(shard + 1, shard + self._counts.get(shard, 1)):
            self._last.pop(other, None)
        return self._last.pop(shard, (0, -1))[1] == step
