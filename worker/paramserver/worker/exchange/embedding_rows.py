"""Pulls the rows of embedding tables that a batch needs, and pushes their gradients.

Rows are always sent in messages, even if the dense parameters are in shared memory.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.embeddings import Keys, Table, ascending
from paramserver.wire.errors import ProtocolError
from paramserver.wire.layout import Array
from paramserver.wire.parameter_partitions import partition_of
from paramserver.worker.exchange.stream import Stream

T = TypeVar("T")

#: Maximum number of unanswered pulls, well below the number of answers that the server queues.
MAX_ASKED = 16

#: Acts on a message that does not answer a pull.
OnOtherMessage = Callable[[pb.TrainResponse, memoryview], Awaitable[None]]


class WorkGivenUp(Exception):
    """The assigned work is obsolete: the lease or the job has ended. `asks_again` is False if the job has."""

    def __init__(self, asks_again: bool) -> None:
        super().__init__()
        self.asks_again = asks_again


@dataclass(frozen=True, slots=True)
class Wanted:
    """The keys that a model has returned for a table, sorted and without duplicates."""

    #: Shape of the array that the model has returned.
    shape: tuple[int, ...]
    keys: Keys
    #: Index in `keys` of each key that the model has returned; None if the model's keys already equal `keys`.
    inverse: NDArray[Any] | None

    @classmethod
    def of(cls, named: Keys) -> Wanted:
        """Return the wanted keys for an array of any shape."""
        if named.ndim == 1 and ascending(named):
            return cls(named.shape, named, None)
        keys, inverse = np.unique(named.ravel(), return_inverse=True)
        return cls(named.shape, keys, inverse.ravel())

    def spread(self, rows: Array) -> Array:
        """Expand the rows of `keys`, (n, dim), to a read-only array (*shape, dim) in the order of the model's keys."""
        spread = rows if self.inverse is None else rows[self.inverse]
        spread = spread.reshape(*self.shape, rows.shape[1])
        spread.flags.writeable = False
        return spread

    def gather(self, gradient: Array, samples: int) -> Array:
        """Return `samples` times the gradient of each of `keys`, shape (n, dim); `gradient` has the shape of `spread`.

        The gradients of a repeated key are added in their order, in float64.
        """
        dim = gradient.shape[-1]
        if self.inverse is None:
            return np.multiply(gradient, samples, order="C")
        places = self.inverse[:, None] * dim + np.arange(dim)
        weights = gradient.reshape(-1).astype(np.float64)
        total = np.bincount(places.ravel(), weights, self.keys.size * dim)
        return (total * samples).astype(gradient.dtype).reshape(self.keys.size, dim)


#: Rows of a table: their keys (n,), sorted and without duplicates, and their values (n, dim).
TableRows = tuple[Keys, Array]


class RowExchanges:
    """Exchanges rows with all servers that share the tables; `exchanges` has one exchange per server."""

    def __init__(self, exchanges: Sequence[RowExchange]) -> None:
        self._exchanges = exchanges

    async def pull(self, assignment: pb.Assignment, keys: Mapping[str, Keys]) -> dict[str, Array]:
        """Return the rows of these keys, see `RowExchange.pull`."""
        if len(self._exchanges) == 1:
            return await self._exchanges[0].pull(assignment, keys)
        owned = self._owned(keys)
        parts = await gather_all(each.pull(assignment, _select(keys, indices)) for each, indices in owned.items())
        rows = {name: np.empty((keys[name].size, part.shape[1]), part.dtype) for name, part in parts[0].items()}
        for part, indices in zip(parts, owned.values(), strict=True):
            for name, whole in rows.items():
                whole[indices[name]] = part[name]
        return rows

    async def push(self, assignment: pb.Assignment, keys: Mapping[str, Keys], sums: Mapping[str, Array]) -> list[int]:
        """Send the row gradients for the next push, and return how many rows each server received."""
        if len(self._exchanges) == 1:
            return [await self._exchanges[0].push(assignment, keys, sums)]
        return await gather_all(
            each.push(assignment, _select(keys, indices), _select(sums, indices))
            for each, indices in self._owned(keys).items()
        )

    def _owned(self, keys: Mapping[str, Keys]) -> dict[RowExchange, dict[str, Array]]:
        """Return the indices of the keys that each server owns, by table."""
        owners = {name: partition_of(each, len(self._exchanges)) for name, each in keys.items()}
        return {
            exchange: {name: np.flatnonzero(each == server) for name, each in owners.items()}
            for server, exchange in enumerate(self._exchanges)
        }


def _select(arrays: Mapping[str, Array], indices: Mapping[str, Array]) -> dict[str, Array]:
    return {name: values[indices[name]] for name, values in arrays.items()}


async def gather_all(asked: Iterable[Awaitable[T]]) -> list[T]:
    """Gather the results, but raise the first error only after all tasks have stopped reading their streams."""
    found = await asyncio.gather(*asked, return_exceptions=True)
    for outcome in found:
        if isinstance(outcome, BaseException):
            raise outcome
    return found  # type: ignore[return-value]


class RowExchange:
    """Pulls and pushes rows on one stream, for one job; `tables` is in layout order."""

    def __init__(
        self,
        stream: Stream,
        tables: Mapping[str, Table],
        dtype: np.dtype[Any],
        chunk_bytes: int,
        on_other: OnOtherMessage,
    ) -> None:
        self._stream = stream
        self._tables = tables
        self._dtype = dtype
        self._chunk_bytes = chunk_bytes
        self._on_other = on_other
        self._number = 0

    async def pull(self, assignment: pb.Assignment, keys: Mapping[str, Keys]) -> dict[str, Array]:
        """Return the rows of these keys, by table, shape (n, dim).

        Raises:
            WorkGivenUp: if the step is obsolete.
            ProtocolError: if the server breaks the protocol.
        """
        rows = {name: np.empty((keys[name].size, t.dim), self._dtype) for name, t in self._tables.items()}
        asked: deque[tuple[int, Array]] = deque()
        request = partial(pb.PullRows, shard=assignment.shard, term=assignment.term, step=assignment.step)
        for position, (name, table) in enumerate(self._tables.items()):
            for start, stop in _cut(keys[name].size, self._chunk_bytes // max(8, table.dim * self._dtype.itemsize)):
                if len(asked) == MAX_ASKED:
                    await self._receive(assignment, asked)
                self._number += 1
                message = request(table=position, number=self._number)
                await self._stream.send(pb.TrainRequest(pull_rows=message), keys[name][start:stop])
                asked.append((self._number, rows[name][start:stop]))
        while asked:
            await self._receive(assignment, asked)
        return rows

    async def push(self, assignment: pb.Assignment, keys: Mapping[str, Keys], sums: Mapping[str, Array]) -> int:
        """Send the row gradients for the next push, and return the number of rows."""
        header = partial(pb.PushRows, shard=assignment.shard, term=assignment.term, step=assignment.step)
        for position, (name, table) in enumerate(self._tables.items()):
            for start, stop in _cut(keys[name].size, self._chunk_bytes // (8 + table.dim * self._dtype.itemsize)):
                message = pb.TrainRequest(push_rows=header(table=position, count=stop - start, offset=start))
                await self._stream.send(message, _with_keys(keys[name][start:stop], sums[name][start:stop]))
        return sum(each.size for each in keys.values())

    async def _receive(self, assignment: pb.Assignment, asked: deque[tuple[int, Array]]) -> None:
        """Receive the answer to the oldest pull."""
        number, place = asked.popleft()
        while True:
            received = await self._stream.receive()
            if received is None:
                raise WorkGivenUp(asks_again=False)
            message, payload = received
            kind = message.WhichOneof("kind")
            if kind == "rows" and message.rows.number >= number:
                break
            if kind in ("rows", "work"):
                # A duplicate: the server sends no new work before this work is done.
                continue
            await self._on_other(message, payload)
            if kind in ("job", "ended"):
                raise WorkGivenUp(asks_again=False)
            refusal = message.refusal
            if kind == "refusal" and (refusal.shard, refusal.step) == (assignment.shard, assignment.step):
                # The server refuses the other pulls of this step too, before it sends new work.
                raise WorkGivenUp(asks_again=True)
        if message.rows.number > number or payload.nbytes != place.nbytes:
            raise ProtocolError(
                f"received {payload.nbytes} bytes of rows for pull {message.rows.number};"
                f" expected {place.nbytes} bytes for pull {number}"
            )
        place[:] = np.frombuffer(payload, self._dtype).reshape(place.shape)


async def send_initial_rows(
    streams: Sequence[Stream], assignment: pb.Assignment, rows: Iterable[TableRows], chunk_bytes: int
) -> None:
    """Send each server its share of the initial rows of the tables."""
    shard, term = assignment.shard, assignment.term
    for number, (keys, values) in enumerate(rows):
        sent = [0] * len(streams)
        # There may be millions of rows, so only those of one message are copied at a time.
        for start, stop in _cut(keys.size, chunk_bytes // (8 + values.itemsize * values.shape[1])):
            owners = partition_of(keys[start:stop], len(streams))
            for server in np.unique(owners).tolist():
                places = start + np.flatnonzero(owners == server)
                message = pb.Initial(shard=shard, term=term, table=number, count=places.size, offset=sent[server])
                await streams[server].send(pb.TrainRequest(initial=message), _with_keys(keys[places], values[places]))
                sent[server] += places.size


def count_rows(rows: Iterable[TableRows], servers: int) -> list[int]:
    """Return how many of these rows each server holds."""
    counts = np.zeros(servers, np.int64)
    for keys, _ in rows:
        for start, stop in _cut(keys.size, 1 << 20):
            counts += np.bincount(partition_of(keys[start:stop], servers), minlength=servers)
    return counts.tolist()


def _cut(count: int, size: int) -> Iterator[tuple[int, int]]:
    """Yield start and end of consecutive blocks of up to `size` rows."""
    return ((start, min(start + size, count)) for start in range(0, count, size))


def _with_keys(keys: Keys, rows: Array) -> NDArray[np.uint8]:
    """Return the payload of a message with rows: the keys, then the rows."""
    return np.concatenate((keys.view(np.uint8), rows.reshape(-1).view(np.uint8)))
