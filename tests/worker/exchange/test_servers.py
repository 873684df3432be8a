"""Joining several servers, and pulling a range of θ from a follower."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.wire.transport.framing import Message, whole
from paramserver.worker.exchange.server import Server
from paramserver.worker.exchange.servers import Servers

#: Only a server that shares memory looks at the buffer of a push.
UNSHARED: Any = None


def push_of(version: int) -> pb.TrainRequest:
    return pb.TrainRequest(push=pb.Push(version=version))


async def _ignore(_message: pb.TrainResponse, _payload: memoryview) -> None:
    pass


def holding(theta: Array, stream: Any) -> Server:
    """Return a server whose range is all of `theta`."""
    server = Server(stream)
    server.on_layout(pb.Layout())
    server.hold(Layout.of({"w": theta}, "float64"), theta, None)
    return server


class Refusing:
    """A stream to a server that refuses every worker after some turns of the event loop."""

    def __init__(self, address: str, turns: int, asked: list[pb.Join]) -> None:
        self.address = address
        self._turns = turns
        self._asked = asked

    async def send(self, message: pb.TrainRequest, _payload: Array | None = None) -> None:
        self._asked.append(message.join)

    async def receive(self) -> None:
        for _ in range(self._turns):
            await asyncio.sleep(0)
        raise ProtocolError(f"{self.address} refuses")


@pytest.mark.parametrize("turns", [(0, 5, 2), (5, 0, 2), (9, 3, 0)])
def test_if_several_servers_refuse_a_worker_the_first_in_the_list_is_reported(turns: tuple[int, ...]) -> None:
    asked: list[pb.Join] = []
    streams: list[Any] = [Refusing(f"server {n}", t, asked) for n, t in enumerate((0, *turns))]
    with pytest.raises(ProtocolError, match="server 1 refuses"):
        asyncio.run(Servers(streams, _ignore).join(pb.Join(worker="w")))
    assert [(join.partition, join.partitions) for join in asked] == [(1, 4), (2, 4), (3, 4)]


class Answering:
    """A stream with a list of answers (number, version, value). Answers without a value are empty."""

    address = "server 1"

    def __init__(self, *answers: tuple[int, int, float | None]) -> None:
        self._answers = list(answers)
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.destination: Any = None
        #: Pulls that were sent, and pushes.
        self.pulls: list[pb.PullWork] = []
        self.pushes: list[pb.Push] = []

    async def send(self, message: pb.TrainRequest, _payload: Array | None = None) -> None:
        self.pulls.append(message.pull)

    async def send_all(self, messages: Sequence[Message]) -> None:
        self.pushes += [pb.TrainRequest.FromString(whole(message)).push for message in messages]

    async def receive(self) -> tuple[pb.TrainResponse, memoryview]:
        number, version, value = self._answers.pop(0)
        payload = np.array([] if value is None else [value])
        return pb.TrainResponse(work=pb.Work(version=version, number=number, last=True)), payload.data.cast("B")


@pytest.mark.parametrize(
    ("answers", "wanted", "found"),
    [
        ([(1, 3, 3.0), (1, 3, 3.0), (2, 4, 4.0)], [3, 4], 4.0),
        # An answer from the previous job, in which versions were higher.
        ([(1, 3, 3.0), (1, 4, 4.0), (2, 1, 1.0)], [3, 0], 1.0),
        # The worker already holds version 5, so the server sends no values.
        ([(1, 5, 5.0), (1, 5, 9.0), (2, 5, None)], [4, 4], 5.0),
    ],
)
def test_a_duplicate_answer_is_not_mistaken_for_the_next_one(
    answers: list[tuple[int, int, float | None]], wanted: list[int], found: float
) -> None:
    theta = np.zeros(1)

    async def fetch() -> None:
        partition = holding(theta, Answering(*answers))
        for version in wanted:
            await partition.pull(version, in_step=False)

    asyncio.run(fetch())
    assert theta[0] == found


def prefetched(
    answers: list[tuple[int, int, float | None]], wanted: int, in_step: bool = True
) -> tuple[Answering, float]:
    """Fetch version 3, push a gradient in two chunks that also ask for the next version, and fetch that."""
    theta = np.zeros(1)

    async def fetch() -> Answering:
        stream = Answering(*answers)
        partition = holding(theta, stream)
        await partition.pull(3, in_step=True)
        assert stream.destination is None
        await partition.push(push_of(3), [(0, np.ones(1)), (1, np.ones(1))], True, UNSHARED)
        assert stream.destination(0, 8).tobytes() == theta.tobytes()
        await partition.pull(wanted, in_step=in_step)
        return stream

    return asyncio.run(fetch()), theta[0]


def test_a_prefetched_version_is_not_pulled_again() -> None:
    stream, found = prefetched([(1, 3, 3.0), (2, 4, 4.0)], 4)
    assert [pull.number for pull in stream.pulls] == [1]
    # Only the last chunk carries the request.
    assert [push.number for push in stream.pushes] == [0, 2]
    assert found == 4.0


@pytest.mark.parametrize(
    ("wanted", "in_step"),
    [(3, True), (4, False)],
    ids=["another shard of the round", "under another policy"],
)
@pytest.mark.parametrize("answers", [[(1, 3, 3.0), (3, 5, 5.0)], [(1, 3, 3.0), (2, 4, 4.0), (3, 5, 5.0)]])
def test_a_version_other_than_the_prefetched_one_is_pulled(
    wanted: int, in_step: bool, answers: list[tuple[int, int, float | None]]
) -> None:
    stream, found = prefetched(answers, wanted, in_step)
    assert [pull.number for pull in stream.pulls] == [1, 3]
    # The prefetched answer may have overwritten the version that the worker held.
    assert not stream.pulls[-1].HasField("held")
    assert found == 5.0


def test_a_prefetch_from_the_previous_job_is_ignored() -> None:
    """Such an answer may have several chunks that do not fit the new parameters, and may arrive before their layout."""
    chunk = pb.TrainResponse(work=pb.Work(version=9, offset=2)), np.full(2, 9.0).data.cast("B")
    last = pb.TrainResponse(work=pb.Work(version=9, offset=4, number=1, last=True)), np.full(2, 9.0).data.cast("B")
    layout = pb.TrainResponse(layout=pb.Layout(job_id="next")), memoryview(b"")
    answer = pb.TrainResponse(work=pb.Work(version=0, number=2, last=True)), np.ones(1).data.cast("B")
    theta = np.zeros(1)

    async def fetch() -> None:
        stream = Answering()
        received = [chunk, last, layout, answer]

        async def receive() -> tuple[pb.TrainResponse, memoryview]:
            return received.pop(0)

        stream.receive = receive  # type: ignore[method-assign]
        partition = holding(theta, stream)
        await partition.push(push_of(8), [(0, np.ones(1))], True, UNSHARED)
        partition.start_job("next")
        partition.hold(Layout.of({"w": theta}, "float64"), theta, None)
        await partition.pull(0, in_step=True)
        assert not received

    asyncio.run(fetch())
    assert theta[0] == 1.0


def test_a_new_copy_of_theta_is_pulled_even_if_the_version_is_the_same() -> None:
    async def pull_twice() -> Answering:
        stream = Answering((1, 3, 3.0), (2, 3, None), (3, 3, 3.0))
        server = holding(np.zeros(1), stream)
        await server.pull(3, in_step=False)
        await server.pull(3, in_step=False)
        server.hold(Layout([("w", (1,))], "float64"), np.zeros(1), None)
        await server.pull(3, in_step=False)
        return stream

    assert [pull.HasField("held") for pull in asyncio.run(pull_twice()).pulls] == [False, True, False]
