"""A process keeps its memory, its descriptors and its network to itself, whatever peers and strangers send."""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any
from unittest.mock import Mock

import numpy as np
import psutil
import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport import shared_memory, tcp
from paramserver.wire.transport.data_port import _token_of
from paramserver.worker.all_reduce import network
from paramserver.worker.all_reduce.channel import PeerChannel
from paramserver.worker.all_reduce.participant import Participant
from paramserver.worker.all_reduce.vectors import VectorPool

TOKEN = _token_of(bytes(32))


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.001)


class Process(network.Network):
    """The test plays its server, and the process b."""

    def __init__(self, participant: Participant | None = None) -> None:
        self.requests: list[pb.TrainRequest] = []
        super().__init__(participant or Participant("a", Mock()), lambda message, _: self.requests.append(message))

    def hear(self, **fields: Any) -> None:
        self.on_message("b", pb.Peer(**fields), memoryview(b""))

    async def invitation(self) -> pb.Invitation:
        self.hear(call=True, is_local=True)
        await until(lambda: self.requests)
        return self.requests.pop().peer.invitation

    async def channel(self, is_local: bool = False) -> PeerChannel:
        invitation = await self.invitation()
        connection = await tcp.connect("127.0.0.1:1", invitation.port, invitation.token)
        channel = PeerChannel(connection, is_local, Mock(), Mock())
        await channel.greeted.wait()
        return channel


@pytest.mark.parametrize(
    ("host", "token", "is_local", "connects"),
    [
        ("127.0.0.1", TOKEN, True, True),
        ("127.0.0.1", b"FLUSHALL\r\n".ljust(48), True, False),
        ("127.0.0.1", TOKEN[:16], True, False),
        *((host, TOKEN, False, False) for host in ("127.0.0.1", "localhost", "0.0.0.0", "::ffff:127.0.0.1", "127.1")),
    ],
    ids=lambda value: str(len(value)) if isinstance(value, bytes) else None,
)
def test_an_invitation_reaches_no_local_service(host: str, token: bytes, is_local: bool, connects: bool) -> None:
    async def main() -> None:
        with closing(Process()) as process, socket.create_server(("127.0.0.1", 0)) as service:
            process.call("b")
            invitation = pb.Invitation(hosts=[host], port=service.getsockname()[1], token=token)
            process.hear(invitation=invitation, is_local=is_local)
            await until(lambda: process.requests[-1].connections.unreachable or select.select([service], [], [], 0)[0])
            assert bool(select.select([service], [], [], 0)[0]) == connects

    asyncio.run(main())


def test_calls_and_strangers_take_few_descriptors() -> None:
    async def main() -> None:
        with closing(Process()) as process, ExitStack() as stack:
            port = (await process.invitation()).port
            for _ in range(120):
                process.hear(call=True, is_local=True)
                stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            before = psutil.Process().num_fds()
            for _ in range(200):
                await asyncio.sleep(0)
                assert psutil.Process().num_fds() < before + 40
            assert len(process.requests) < 8

    asyncio.run(main())


@pytest.mark.parametrize(
    "message",
    [pb.Peer(piece=pb.Piece(memory=3)), pb.Peer(hello=pb.Hello()), pb.Peer(process="x" * 1000, piece=pb.Piece())],
    ids=["memory that was not sent", "second greeting", "padding"],
)
def test_an_invalid_message_ends_only_its_connection(message: pb.Peer) -> None:
    async def main() -> None:
        with closing(Process()) as process, closing(await process.channel(is_local=True)) as channel:
            channel.send(message, np.zeros(1, np.uint8), None)
            await until(lambda: process.requests)
            assert process.requests[0].connections.broken == "b"

    asyncio.run(main())


def test_the_server_hears_of_early_chunks_that_were_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        with closing(Process()) as process, closing(await process.channel()) as channel:
            channel.send(pb.Peer(piece=pb.Piece(round=2**60)), np.zeros(70 << 20, np.uint8), None)
            await until(lambda: process.requests)
            assert process.requests[0].connections.broken == "b"

    monkeypatch.setattr(network, "available_bytes", int)
    asyncio.run(main())


@pytest.mark.skipif(not shared_memory.AVAILABLE, reason="this system has no memory to share")
@pytest.mark.parametrize("chunks_per_round", [5, 1000])
def test_a_shared_vector_is_sent_again_once_the_receiver_has_unmapped_it(chunks_per_round: int) -> None:
    async def main() -> None:
        arrived, pool = asyncio.Queue[int](), VectorPool()
        participant = Mock(on_chunk=lambda _name, _chunk, data, _whole: arrived.put_nowait(data[0]))
        participant.trim_early.return_value, pool.uses_shared_memory = "", True
        vectors = [pool.acquire(1) for _ in range(100)]
        with closing(Process(participant)) as process, closing(await process.channel(is_local=True)) as channel:
            before = psutil.Process().num_fds()
            for count, number in enumerate(np.random.default_rng(0).integers(100, size=500)):
                chunk, vector = pb.Piece(round=count // chunks_per_round, vector_bytes=1, stop=1), vectors[number]
                vector.values[0] = number
                assert channel.send(pb.Peer(piece=chunk), vector.values, vector) == 0
                assert await arrived.get() == number
            assert psutil.Process().num_fds() <= before + 64

    asyncio.run(main())
