"""A loop with `local_steps`: each shard trains by itself for some steps, and then the changes are averaged."""

from __future__ import annotations

import logging
import math
from collections.abc import Generator, Iterable, Iterator
from itertools import islice
from typing import Any

import numpy as np

from paramserver.torch.loop.data.batch import DivisibleBatch
from paramserver.torch.loop.data.source import Source
from paramserver.torch.loop.loop import Loop
from paramserver.torch.loop.outer_step import OuterStep
from paramserver.torch.loop.parts.encodings import Quantized
from paramserver.torch.loop.parts.inner_loop import mean_loss
from paramserver.torch.loop.parts.rounds import Values
from paramserver.torch.loop.parts.step import Step
from paramserver.torch.loop.state.loop_state import LoopState, Position
from paramserver.torch.loop.state.objects import Objects
from paramserver.torch.loop.state.state_file import dumps, loads
from paramserver.wire.errors import RequestError
from paramserver.worker.all_reduce.vectors import LocalSum

log = logging.getLogger(__name__)


def round_length(steps_left: int, max_steps: int) -> int:
    """Return the steps of the next round. All have nearly equal length, or nothing would correct the last momentum.

    >>> round_length(7, 3), round_length(5, 3), round_length(3, 3)
    (2, 2, 3)
    """
    return steps_left // math.ceil(steps_left / max_steps) if steps_left > 0 else max_steps


class LocalState(LoopState):
    """Only the trained modules are exchanged. Other objects, such as Adam's moments, differ between processes."""

    outer: OuterStep

    def values(self) -> dict[str, Any]:
        """Return everything that is saved, including the state of the outer step."""
        return super().values() | {"outer step": self.outer.state_dict()}

    def restore(self, saved: dict[str, Any]) -> None:
        """Restore the objects, the position and the outer step."""
        super().restore(saved)
        self.outer.load_state_dict(saved["outer step"])

    def comparable(self) -> dict[str, Any]:
        """Return the values that are equal in all processes after an exchange."""
        return {"the position": self.position.number, "the model": [self.outer.shared(), self.outer.state_dict()]}


class LocalLoop(Loop):
    """A `Loop` in which a round has several steps.

    For each of its shards, a process returns to its state at the beginning of the round, and runs the user's loop on
    that shard's part of the batches. So schedulers and other counters advance once per step, however many shards a
    process computes.
    """

    def __init__(self, outer: OuterStep, *arguments: Any) -> None:
        self._outer = outer
        #: The shards that this process has begun in the current round.
        self._started_shards: list[int] = []
        super().__init__(*arguments)

    def _new_state(self, objects: Objects, position: Position, shards: int) -> LoopState:
        state = LocalState(objects, position, shards)
        state.outer = self._outer
        return state

    def ask_is_main(self) -> bool:
        """Return whether this process should log. It should not while it repeats steps for an additional shard."""
        return super().ask_is_main() and len(self._started_shards) < 2

    def divide(self, data: Iterable[Any]) -> Iterator[Any]:
        """Return this process's share of the batches. This is allowed only between rounds."""
        self._check_between_rounds()
        return super().divide(data)

    def broadcast(self, value: Any, call: str = "run.broadcast") -> Any:
        """Return the main process's value. This is allowed only between rounds."""
        self._check_between_rounds()
        return super().broadcast(value, call)

    def _check_between_rounds(self) -> None:
        if self._started_shards:
            raise RequestError(
                "with local_steps, the processes can share something only outside the loop over run.steps"
            )

    def _steps(self, source: Source, batch: DivisibleBatch | None) -> Iterator[Step]:
        while batch is not None:
            self._checkpoint(batch)
            length = round_length((source.length or 0) - self.state.position.index, self._outer.settings.steps)
            first = self.state.position.number
            try:
                yield from self._round([batch, *islice(source, length - 1)])
                # Prefetch only the first shard. Prefetching more would start new processes in every round.
                source.expect(self._started_shards[:1])
            except GeneratorExit:
                self._outer.cancel()
                log.warning("the loop was left between two exchanges: the model is as it was before step %d", first)
                raise
            finally:
                self._started_shards = []
            batch = next(source, None)

    def _round(self, batches: list[DivisibleBatch]) -> Iterator[Step]:
        state = self.state
        outer = self._outer
        layout = self._outer.layout
        first = (state.position.index, state.position.number)
        parts = state.parts
        # The copy is kept in host memory, because GPU memory is scarce.
        start = dumps(state.objects.state())
        change = np.empty(layout.size, np.float32)
        encoding = Quantized(layout.size, "full" if self.is_alone else outer.settings.codec, step=first[1])
        outer.begin_round()

        def compute(shard: int, out: LocalSum | None) -> Generator[Step, None, Values]:
            if self._started_shards:
                state.objects.restore(loads(start, state.objects.device))
            state.position.index, state.position.number = first
            state.parts = dict(parts)
            values = yield from self._local_steps(batches, shard)
            if out is not None:
                outer.pack(layout.views(change), shard)
                encoding.encode(change, out.values, 0, (shard, 1))
            return values

        place = f"the exchange after step {first[1]}"
        data = batches[0].digest()
        results = yield from self._rounds.run(
            place, compute, data, encoding, lambda total, _: encoding.decode(total, change)
        )
        if not self._started_shards:
            # A process that catches up gets no shard, but its scheduler has to advance too.
            yield from compute(0, None)
        outer.apply(layout.views(change), state.shards)
        self.inner.apply(results)

    def _local_steps(self, batches: list[DivisibleBatch], shard: int) -> Generator[Step, None, Values]:
        results: list[Values] = []

        def part(step: Step, batch: DivisibleBatch) -> Iterator[Any]:
            self.inner.begin(step, batch)
            results.append((yield from self.inner.compute(step, batch, shard)))
            step.loss = mean_loss(results[-1:])
            self.state.parts[shard] = results[-1]["state"]
            if shard >= len(batch.sizes):
                # Drop the additions, because another shard has already counted these rows.
                results[-1]["additions"] = []
            self.inner.end()

        self._started_shards.append(shard)
        self._outer.begin_shard()
        for batch in batches:
            yield self._next_step(batch, part)
            self._check_open()
        numbers = {"part": shard, "loss": mean_loss(results), "rows": sum(each["rows"] for each in results)}
        additions = [addition for each in results for addition in each["additions"]]
        return numbers | {"additions": additions, "state": self.state.parts.get(shard)}
