"""A round: each shard contributes some values and perhaps a vector, and every process gets those of all shards."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from paramserver.torch.loop.data.digests import is_same_data
from paramserver.torch.loop.replica import process
from paramserver.torch.loop.replica.peers import FellBehind, Peers
from paramserver.torch.loop.state.state_file import dumps, loads
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError
from paramserver.wire.tensors.layout import Array
from paramserver.worker.all_reduce.vectors import LocalSum, VectorEncoding

#: What a shard contributes besides its vector. The server's status shows "loss", "weight" and "rows".
Values = dict[str, Any]

#: Computes a shard and fills its vector, if the round has vectors. What it yields goes to the user's loop.
Compute = Callable[[int, LocalSum | None], Generator[Any, None, Values]]

DATA_MISMATCH_ADVICE = (
    "Every process needs the same data. Set the seed before a random split, and draw from the global generators of "
    "random, numpy.random and torch, but not under `if run.is_main` just before a batch. A restarted process skips the "
    "earlier epochs and steps, so pass everything that the data depends on to join, and create iterators inside the "
    "epoch"
)


class Rounds:
    """Takes a process through the rounds of one loop. A shard whose process dies is computed again by another."""

    def __init__(self, peers: Peers, device: torch.device) -> None:
        self.peers = peers
        self._device = device
        #: The last loss, so that a round without one leaves the status as it is.
        self._loss = 0.0

    def run(
        self,
        place: str,
        compute: Compute,
        data: str = "",
        encoding: VectorEncoding | None = None,
        use: Callable[[Array, list[Values]], None] | None = None,
    ) -> Generator[Any, None, list[Values]]:
        """Compute this process's shards, and return the values of all shards in order.

        Args:
            place: where the script is, for messages. It must be equal in all processes.
            data: the `data_digest` of the batch, if there is one.
            encoding: the encoding of the vectors; None if there are none.
            use: gets the sum of the vectors, which is valid only during the call.

        Raises:
            RequestError: if the processes disagree, or a value cannot be sent.
        """
        results: list[Values] = []

        def on_result(total: Array | None, attachments: list[bytes]) -> None:
            places, digests, values = zip(*map(self._decode_attachment, attachments), strict=True)
            if other := next((each for each in places if each != place), ""):
                raise RequestError(
                    f"the processes have taken different paths: one is at {place}, and another at {other}. Do not put "
                    "calls of the run or a seed under `if run.is_main` or in main_first. If a decision may differ "
                    "between processes, share it, as in `if run.broadcast(time.time() > deadline): break`"
                )
            if not all(is_same_data(data, each) for each in digests):
                raise RequestError(f"the processes have different batches at {place}. {DATA_MISMATCH_ADVICE}")
            results.extend(values)
            if use is not None and encoding is not None:
                if total is None or total.size != encoding.nbytes:
                    raise RequestError(
                        f"the processes train different parameters at {place}. Add, freeze and convert parameters in "
                        "all of them alike, not under `if run.is_main`"
                    )
                use(total, results)

        parts: dict[int, pb.Part] = {}
        with restarting():
            while (assigned := self.peers.next_shard(encoding)) is not None:
                shard, out = assigned
                # In a repeated round, recompute a shard only if it has a vector. Its other values are still available.
                if out is not None or shard not in parts:
                    parts[shard] = self._build_part(place, data, (yield from compute(shard, out)))
                self.peers.push(parts[shard])
            self.peers.finish_round(on_result)
        return results

    def gather(self, place: str, values: Callable[[], Values]) -> list[Values]:
        """Do a round that runs none of the user's code."""

        def compute(_shard: int, _out: LocalSum | None) -> Generator[Any, None, Values]:
            yield from ()
            return values()

        try:
            next(self.run(place, compute))
        except StopIteration as end:
            return list(end.value)
        raise AssertionError("nothing is yielded")

    def _decode_attachment(self, attachment: bytes) -> tuple[str, str, Values]:
        text, _, rest = attachment.partition(b"\n")
        place, data, values = json.loads(text)
        return place, data, values | loads(rest, self._device) if rest else values

    def _build_part(self, place: str, data: str, values: Values) -> pb.Part:
        loss = values.get("loss", math.nan)
        if math.isfinite(loss):
            self._loss = loss
        weight = values.get("weight", 1)
        rows = values.get("rows", 0)
        return pb.Part(attachment=_encode_attachment(place, data, values), loss=self._loss, weight=weight, rows=rows)


def _encode_attachment(place: str, data: str, values: Values) -> bytes:
    """Return an attachment. Most have only numbers, for which JSON is several times faster than `encoded`."""
    rest = {key: each for key, each in values.items() if not _is_trivial(each)}
    text = json.dumps([place, data, values | dict.fromkeys(rest)])
    return b"%s\n%s" % (text.encode(), encoded(rest) if rest else b"")


def _is_trivial(value: object) -> bool:
    if type(value) is list:
        return all(type(each) in (int, str) for each in value)
    return value is None or type(value) in (bool, int, float, str) or (type(value) is dict and not value)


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
