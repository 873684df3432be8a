"""A worker measures its link quickly and well enough, and reports transfers in its heartbeats."""

from __future__ import annotations

import asyncio
import math
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.exchange.link import measure
from paramserver.worker.heartbeats import Heartbeats


def failure(code: grpc.StatusCode) -> grpc.RpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata())


def measured(rate: float, burst: float, round_trip_s: float) -> tuple[float, float, int]:
    """Return the result for a token bucket, and the seconds and bytes that the measurement took."""
    now, sent = 0.0, 0

    async def probe(size: int, timeout_s: float) -> None:
        nonlocal now, sent, burst
        took_s = round_trip_s + max(0.0, size - burst) / rate
        now, sent, burst = now + min(took_s, timeout_s), sent + size, max(0.0, burst - size)
        if took_s > timeout_s:
            raise failure(grpc.StatusCode.DEADLINE_EXCEEDED)

    return asyncio.run(measure(probe, lambda: now)), now, sent


@pytest.mark.parametrize("burst", [0, 131_072, 150_000, 230_000])
@pytest.mark.parametrize("rate", [250e3, 2e6, 25e6])
def test_a_burst_does_not_count(rate: float, burst: int) -> None:
    found, took_s, sent = measured(rate, burst, 0.001)
    assert found == pytest.approx(rate, rel=0.01)
    assert took_s < 1.5
    assert sent < 1.5e6


def test_a_fast_link_costs_milliseconds() -> None:
    found, took_s, _ = measured(1e9, 0, 0.0002)
    assert found == pytest.approx(1e9)
    assert took_s < 0.005


def test_a_link_that_is_too_slow_to_measure_counts_as_slow() -> None:
    found, took_s, _ = measured(1e3, 0, 0.1)
    assert 1e3 < found < 2e4
    assert took_s < 2


@pytest.mark.parametrize("code", [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED])
def test_without_an_answer_the_speed_is_unknown(code: grpc.StatusCode) -> None:
    async def probe(_size: int, _timeout_s: float) -> None:
        raise failure(code)

    assert asyncio.run(measure(probe)) == 0


def test_a_transfer_is_reported_long_before_a_heartbeat_is_due(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.worker.heartbeats.TRANSFER_HEARTBEAT_INTERVAL_S", 0.001)

    async def first_message() -> pb.TrainRequest:
        sent: asyncio.Queue[pb.TrainRequest] = asyncio.Queue()
        stream: Any = SimpleNamespace(send=sent.put, last_sent=-math.inf)
        meter: Any = SimpleNamespace(has_moved=lambda: True)
        heartbeats = Heartbeats(stream, meter)
        heartbeats.set_interval(3600.0)
        running = asyncio.create_task(heartbeats.run())
        async with asyncio.timeout(60):
            message = await sent.get()
        running.cancel()
        return message

    assert asyncio.run(first_message()).heartbeat.transfers
