"""A run with `local_steps`: each shard trains by itself for some steps, and then the changes are averaged."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Generator, Iterator
from dataclasses import asdict
from functools import cache, partial
from itertools import pairwise
from typing import Any

from torch.utils.data import DataLoader

from paramserver.torch.loop.batches import Batches
from paramserver.torch.loop.digest import digest
from paramserver.torch.loop.objects import Objects
from paramserver.torch.loop.outer_step import OuterStep
from paramserver.torch.loop.replica.peers import Peers, Totals
from paramserver.torch.loop.run import Run
from paramserver.torch.loop.state_file import dumps, loads
from paramserver.torch.loop.step import Step
from paramserver.torch.loop.vector import GradientVector
from paramserver.wire.errors import RequestError

log = logging.getLogger(__name__)


def rounds_of(batches: int, most: int) -> list[range]:
    """Divide an epoch into rounds of nearly equal length. In a very short one, nothing would correct the momentum.

    >>> rounds_of(7, 3)
    [range(0, 2), range(2, 4), range(4, 7)]
    """
    count = -(-batches // most)
    return [range(*each) for each in pairwise(batches * number // (count or 1) for number in range(count + 1))]


class LocalRun(Run):
    """A `Run` in which a round has several steps.

    For each of its shards, a process returns to its state at the beginning of the round, and runs the user's loop on
    that shard's part of the batches. So schedulers and other counters advance once per step, however many shards a
    process computes.

    Only the trained modules are exchanged. All other objects, such as Adam's moments, stay as the process's last shard
    has left them. They differ between processes, which is why `digest` leaves them out.
    """

    def __init__(self, objects: Objects, outer: OuterStep, peers: Peers, shards: int, number: int | None) -> None:
        self._outer = outer
        #: Whether the loop has seen the current step before, for another shard.
        self._repeats = False
        super().__init__(objects, GradientVector(objects), peers, shards, number)

    @property
    def is_main(self) -> bool:
        """See `Run`. It is False while this process repeats steps for a further shard, so each is logged once."""
        return super().is_main and not self._repeats

    def _steps(self, loader: DataLoader[Any]) -> Iterator[Step]:
        batches = self._open_epoch(loader)
        try:
            for indices in rounds_of(len(batches), self._outer.settings.steps):
                if indices.start >= self._position.index:
                    self._checkpoint()
                    with self._restarting():
                        yield from self._round(batches, indices)
        finally:
            batches.close()

    def _round(self, batches: Batches, indices: range) -> Iterator[Step]:
        first = self._position.number
        # In the computer's memory, because that of a GPU is scarce.
        start = dumps(self._objects.state())
        self._outer.begin_round()
        try:
            while (assigned := self._peers.next_shard()) is not None:
                shard, out = assigned
                if self._position.number > first:
                    self._objects.restore(loads(start))
                    self._repeats = True
                totals = yield from self._local_steps(batches, indices, first, shard)
                self._objects.check_frozen()
                self._outer.pack(out, shard)
                self._peers.push(totals)
            if self._position.number == first:
                # A process that has just joined may get no shard, but its scheduler has to advance too.
                yield from self._local_steps(batches, indices, first, 0)
        except GeneratorExit:
            self._outer.cancel()
            log.warning("the loop was left between two exchanges: the model is as it was before step %d", first)
            raise
        finally:
            self._repeats = False
        self._peers.take_sum(lambda total, _: self._outer.apply(total))
        self._seed("after round", first)

    def _local_steps(self, batches: Batches, indices: range, first: int, shard: int) -> Generator[Step, None, Totals]:
        self._outer.begin_shard()
        if not self._repeats:
            # Prefetching for further shards would start new processes in every round.
            batches.prefetch(indices.start, [shard])
        losses, rows = [], 0
        for number, index in enumerate(indices, first):
            # A short batch has fewer parts than there are shards. Without a gradient, a `GradScaler` would fail.
            part = next(each for each in range(shard, -1, -1) if batches.rows(index, each))
            size, load = len(batches.rows(index, part)), cache(partial(batches.load, index, part))
            self._position.index, self._position.number, self._passes = index + 1, number + 1, 0
            self._seed("step", number)
            yield (step := Step(number, index, partial(self._part, load, size, shard)))
            self._check_step_ended()
            losses += [step.loss] * math.isfinite(step.loss)
            rows += size
        return Totals(math.fsum(losses) / max(1, len(losses)), len(losses), rows)

    def _part(self, load: Callable[[], Any], rows: int, shard: int, step: Step) -> Iterator[Any]:
        """Yield the shard's part of a batch. Its gradient is added to the earlier one, unless its weight is 0."""
        if self._is_in_parts or step.number + 1 != self._position.number:
            raise RequestError("`for batch in step:` needs the current step, and cannot be nested")
        self._is_in_parts, batch = True, load()
        earlier = {p: p.grad for p in self._objects.trained.values()}
        for parameter in earlier:
            parameter.grad = None
        step._begin_part(rows)
        self._seed("part", step.number, self._passes, shard)
        yield batch
        loss, weight = step._end_part()
        step.loss = loss if weight else math.nan
        for parameter, gradient in earlier.items():
            if parameter.grad is not None and not weight:
                parameter.grad.zero_()
            if gradient is not None:
                parameter.grad = gradient if parameter.grad is None else gradient.add_(parameter.grad)
        self._seed("after", step.number, self._passes, shard)
        self._is_in_parts, self._passes = False, self._passes + 1

    def _state(self) -> dict[str, Any]:
        return super()._state() | {"outer step": self._outer.state_dict()}

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        self._outer.load_state_dict(state["outer step"])

    def digest(self) -> bytes:
        """Return a hash of what all processes share after an exchange: the trained modules, and the run's position."""
        return digest([self._outer.shared(), self._outer.state_dict(), asdict(self._position)])
