"""A round: each shard contributes some values and perhaps a vector, and every process gets those of all shards."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from paramserver.torch.loop.replica import process
from paramserver.torch.loop.replica.peers import Contribution, FellBehind, Peers
from paramserver.torch.loop.state.state_file import dumps, loads
from paramserver.wire.errors import RequestError
from paramserver.wire.tensors.layout import Array

#: What a shard contributes besides its vector. The server's status shows "loss", "weight" and "rows".
Values = dict[str, Any]

#: Computes a shard and fills its vector. What it yields goes to the user's loop.
Compute = Callable[[int, Array], Generator[Any, None, Values]]

OTHER_DATA = (
    "Every process needs the same data. Set the seed before a random split, and draw from the global generators of "
    "random, numpy.random and torch, but not under `if run.is_main` just before a batch. A restarted process skips the "
    "earlier epochs and steps, so pass everything that the data depends on to join, and create iterators inside the "
    "epoch"
)


class Rounds:
    """Takes a process through the rounds of one loop. A shard whose process dies is computed again by another."""

    def __init__(self, peers: Peers, device: torch.device) -> None:
        self.peers, self._device = peers, device
        #: The last loss, so that a round without one leaves the status as it is.
        self._loss = 0.0

    def run(
        self,
        place: str,
        compute: Compute,
        data: str = "",
        size: int = 0,
        use: Callable[[Array, list[Values]], None] | None = None,
    ) -> Generator[Any, None, list[Values]]:
        """Compute this process's shards, and return the values of all shards in order.

        Args:
            place: where the script is, for messages. It must be equal in all processes, and so must `data`.
            size: the length of the vectors; 0 if there are none.
            use: gets their sum, which is valid only during the call.

        Raises:
            RequestError: if the processes disagree, or a value cannot be sent.
        """
        results: list[Values] = []

        def take(total: Array | None, attachments: list[bytes]) -> None:
            places, digests, values = zip(*map(self._read, attachments), strict=True)
            if other := next((each for each in places if each != place), ""):
                raise RequestError(
                    f"the processes have taken different paths: one is at {place}, and another at {other}. Do not put "
                    "calls of the run or a seed under `if run.is_main` or in main_first. If a decision may differ "
                    "between processes, share it, as in `if run.broadcast(time.time() > deadline): break`"
                )
            if {*digests} != {data}:
                raise RequestError(f"the processes have different batches at {place}. {OTHER_DATA}")
            # Otherwise this round has only changed the length of the vectors.
            if None not in values:
                results.extend(values)
                if use is not None and total is not None:
                    use(total, results)

        with restarting():
            while not results:
                while (assigned := self.peers.next_shard()) is not None:
                    shard, out = assigned
                    values = (yield from compute(shard, out)) if size in (0, out.size) else None
                    self.peers.push(self._contribution(_write(place, data, values), values, size))
                self.peers.take_sum(take)
        return results

    def gather(self, place: str, values: Callable[[], Values]) -> list[Values]:
        """Do a round that runs none of the user's code."""

        def compute(_shard: int, _out: Array) -> Generator[Any, None, Values]:
            yield from ()
            return values()

        try:
            next(self.run(place, compute))
        except StopIteration as end:
            return list(end.value)
        raise AssertionError("nothing is yielded")

    def _read(self, attachment: bytes) -> tuple[str, str, Values | None]:
        text, _, rest = attachment.partition(b"\n")
        place, data, values = json.loads(text)
        return place, data, values | loads(rest, self._device) if rest else values

    def _contribution(self, attachment: bytes, values: Values | None, size: int) -> Contribution:
        if values is None:
            return Contribution(attachment, self._loss, resize_to=size)
        self._loss = loss if math.isfinite(loss := values.get("loss", math.nan)) else self._loss
        return Contribution(attachment, self._loss, values.get("weight", 1), values.get("rows", 0), size > 0)


def _write(place: str, data: str, values: Values | None) -> bytes:
    """Return an attachment. Most have only numbers, for which JSON is several times faster than `encoded`."""
    rest = {key: each for key, each in (values or {}).items() if not _is_trivial(each)}
    text = json.dumps([place, data, values and values | dict.fromkeys(rest)])
    return b"%s\n%s" % (text.encode(), encoded(rest) if rest else b"")


def _is_trivial(value: object) -> bool:
    return value is None or type(value) in (bool, int, float, str) or (type(value) in (list, dict) and not value)


def encoded(value: object) -> bytes:
    """Return the bytes of a value for other processes.

    Raises:
        RequestError: if it cannot be sent.
    """
    try:
        return dumps(value)
    except TypeError as error:
        raise RequestError(
            f"run.add, run.broadcast or step.state got a {error}. Only tensors, arrays, numbers, text, lists and dicts "
            "can be sent to other processes"
        ) from None


@contextmanager
def restarting() -> Iterator[None]:
    """Start the script again if this process falls behind. It cannot skip to a later step in any other way."""
    try:
        yield
    except FellBehind as error:
        if not process.JOB_ID:
            raise FellBehind(f"{error}. Create the model again and call join, which continues the run") from None
        process.end()
