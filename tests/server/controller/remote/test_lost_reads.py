"""A client that reads a follower's part may try again if the coordinator loses that follower."""

from __future__ import annotations

import asyncio
import socket

import pytest

from paramserver.server.controller.remote.remote_partition import RemotePartition
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import Unreachable


@pytest.mark.parametrize("is_waiting", [False, True])
def test_closing_the_connection_fails_its_reads_as_unreachable(is_waiting: bool) -> None:
    async def close_during_a_read(address: str) -> None:
        remote = RemotePartition(address, 1, 2, lambda *_: None)
        reading = asyncio.ensure_future(anext(remote.read(pb.ReadRequest())))
        if is_waiting:
            await asyncio.sleep(0.1)
        await remote.close()
        with pytest.raises(Unreachable, match="the connection was closed"):
            await reading
        with pytest.raises(Unreachable, match="the connection was closed"):
            remote.read(pb.ReadRequest())

    with socket.create_server(("127.0.0.1", 0)) as silent:
        asyncio.run(close_during_a_read(f"127.0.0.1:{silent.getsockname()[1]}"))
