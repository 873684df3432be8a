"""The gradients that a worker has pushed on its current streams, and who waits for their outcome."""

from __future__ import annotations

import logging
from concurrent.futures import Future

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.exchange.sums import Sum

log = logging.getLogger(__name__)


class SentPushes:
    """Remembers the last push of each shard, and tells other threads whether the server has applied a push."""

    def __init__(self) -> None:
        #: Lease term and step of the last push of each shard, unless it was refused.
        self._last: dict[int, tuple[int, int]] = {}
        #: The number of shards in the last push that began at each shard.
        self._counts: dict[int, int] = {}
        #: The pushes whose outcome a user may be waiting for, by shard and step.
        self._awaited: dict[tuple[int, int], Future[bool]] = {}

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
        """Note that a push did not count, so its steps may be assigned again; return whether it was the last one."""
        for other in range(shard + 1, shard + self._counts.get(shard, 1)):
            self.resolve(other, step, False)
            self._last.pop(other, None)
        self.resolve(shard, step, False)
        return self._last.pop(shard, (0, -1))[1] == step

    def expect(self, shard: int, step: int) -> Future[bool]:
        """Return a future that tells any thread whether the server acknowledges the push of (shard, step)."""
        self.resolve(shard, step, False)
        future = self._awaited[shard, step] = Future()
        return future

    def resolve(self, shard: int, step: int, is_acknowledged: bool) -> None:
        """Tell the outcome of a push to the thread that waits for it."""
        if (future := self._awaited.pop((shard, step), None)) is not None:
            future.set_result(is_acknowledged)

    def abandon(self) -> None:
        """Tell all waiting threads that their pushes are not acknowledged: the stream or the job has ended."""
        for shard, step in list(self._awaited):
            self.resolve(shard, step, False)
