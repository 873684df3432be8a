"""gRPC channels ignore web proxies."""

from __future__ import annotations

import asyncio
import os
import re
from pathlib import Path
from typing import Any

import grpc
import pytest

from paramserver import Client
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.transport.grpc_channels import add_port
from paramserver.worker.exchange.stream import Stream

ROOT = Path(__file__).parents[3]


class Silent(rpc.ControlServiceServicer, rpc.TrainingServiceServicer):
    """Returns an empty status, and ends a worker's stream."""

    async def Status(self, request: Any, context: Any) -> pb.StatusResponse:  # noqa: ARG002
        return pb.StatusResponse(state=pb.JOB_STATE_IDLE)

    async def Train(self, requests: Any, context: Any) -> None:
        """End the stream."""


def test_a_web_proxy_is_not_used_to_reach_a_server(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "https_proxy", "grpc_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    for name in ("no_proxy", "no_grpc_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    before = dict(os.environ)

    async def talk() -> None:
        server = grpc.aio.server()
        rpc.add_ControlServiceServicer_to_server(Silent(), server)  # type: ignore[no-untyped-call]
        rpc.add_TrainingServiceServicer_to_server(Silent(), server)  # type: ignore[no-untyped-call]
        address = f"127.0.0.1:{add_port(server, '127.0.0.1:0')}"
        await server.start()
        async with Stream(address) as stream:
            assert await stream.receive() is None

        def ask() -> str:
            with Client(address) as client:
                return client.status().state

        assert await asyncio.to_thread(ask) == "idle"
        await server.stop(0)

    asyncio.run(talk())
    assert dict(os.environ) == before


def test_one_module_opens_all_channels_and_ports() -> None:
    for root in ("src", "server", "worker", "client", "benchmarks"):
        for path in (ROOT / root).rglob("*.py"):
            if path.name != "grpc_channels.py":
                assert not re.search(r"secure_(channel|port)\(", path.read_text(encoding="utf-8")), path
