"""Pulls the embedding rows that the assignments of a turn need, with one request for several shards if possible."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.layout import Array
from paramserver.worker.compute import GradientComputation
from paramserver.worker.exchange.embedding_rows import DistinctKeys, pull_rows_of_batches
from paramserver.worker.exchange.exchange import Exchange
from paramserver.worker.runner import Runner, Stopwatch

#: Shards share a request only if their keys and rows fit in this many bytes. This bounds the rows that wait in memory
#: for their step. With more keys, merging them would also cost more time than another request.
MAX_SHARED_BYTES = 1 << 19
#: Limits the number of batches held in memory, whose size in bytes is unknown.
MAX_SHARDS_PER_PULL = 4


class TurnRows:
    """The keys and the rows of one turn's shards, until their gradients are computed.

    Args:
        are_constant: whether the rows stay the same until the turn ends. Otherwise each shard pulls its own.
    """

    def __init__(
        self,
        exchange: Exchange,
        computation: GradientComputation,
        runner: Runner,
        stopwatch: Stopwatch,
        are_constant: bool,
    ) -> None:
        self._exchange = exchange
        self._computation = computation
        self._runner = runner
        self._stopwatch = stopwatch
        # With several computing processes, a later shard has no process yet that could find its keys.
        self._shards_per_pull = MAX_SHARDS_PER_PULL if are_constant and not runner.has_children else 1
        #: By shard and table. A shard that has rows also has keys.
        self._keys: dict[int, dict[str, DistinctKeys]] = {}
        self._rows: dict[int, dict[str, Array]] = {}

    async def pull(
        self, assignments: Sequence[pb.Assignment], later: Sequence[pb.Assignment]
    ) -> list[tuple[dict[str, Array], dict[str, DistinctKeys]]]:
        """Return, for each assignment, θ with the rows that its batch needs, and the keys of those rows.

        The rows of the first `later` assignments may be pulled too, and are then kept for the next calls.

        Raises:
            WorkAbandoned: if the step is obsolete.
        """
        await self._find_keys(assignments)
        upcoming = [*assignments, *later[: self._shards_per_pull]]
        inputs = []
        for index, assignment in enumerate(assignments):
            if assignment.shard not in self._rows:
                await self._pull_together(*upcoming[index : index + self._shards_per_pull])
            keys = self._keys.pop(assignment.shard)
            inputs.append((self._exchange.with_rows(keys, self._rows.pop(assignment.shard)), keys))
        return inputs

    async def _pull_together(self, first: pb.Assignment, *others: pb.Assignment) -> None:
        """Pull the rows of `first`, and those of as many others as fit in `MAX_SHARED_BYTES`."""
        shards = [first.shard]
        for assignment in others:
            if not all(map(self._computation.has_independent_steps, (first.shard, assignment.shard))):
                break
            # Batches are about equally large, so do not read one that is unlikely to fit.
            if self._bytes_of([*shards, first.shard]) > MAX_SHARED_BYTES:
                break
            await self._find_keys([assignment])
            if self._bytes_of([*shards, assignment.shard]) > MAX_SHARED_BYTES:
                break
            shards.append(assignment.shard)
        exchange = self._exchange
        batches = [self._keys[shard] for shard in shards]
        rows = await pull_rows_of_batches(exchange.servers, first, exchange.tables, batches)
        self._rows.update(zip(shards, rows, strict=True))

    async def _find_keys(self, assignments: Sequence[pb.Assignment]) -> None:
        new = [each for each in assignments if each.shard not in self._keys]
        calls = [self._runner.keys(self._computation, each.shard, each.step) for each in new]
        for assignment, keys in zip(new, await self._stopwatch.gather(calls), strict=True):
            self._keys[assignment.shard] = self._exchange.distinct_keys(keys)

    def _bytes_of(self, shards: Sequence[int]) -> int:
        return sum(self._exchange.bytes_of_rows(self._keys[shard]) for shard in shards)
