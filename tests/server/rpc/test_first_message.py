"""A stream without a first message ends in a way that lets the worker connect again."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.rpc import training_service
from paramserver.server.rpc.training_service import TrainingService


class Silent:
    """A stream on which nothing arrives."""

    code: grpc.StatusCode | None = None

    def auth_context(self) -> dict[str, list[bytes]]:
        return {}

    def peer(self) -> str:
        return "unix:"

    async def read(self) -> Any:
        await asyncio.Event().wait()

    async def abort(self, code: grpc.StatusCode, _details: str) -> None:
        self.code = code


def test_a_worker_that_was_frozen_while_it_connected_may_try_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(training_service, "FIRST_MESSAGE_TIMEOUT_S", 0.001)

    async def serve() -> Silent:
        stream = Silent()
        await TrainingService(JobManager())._train(None, stream)  # type: ignore[arg-type]
        return stream

    assert asyncio.run(serve()).code is grpc.StatusCode.UNAVAILABLE


def test_a_stream_that_the_server_has_ended_is_not_aborted_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """What arrives while the server stops can be wrong, such as the memory of a worker that was killed."""
    monkeypatch.setattr(training_service, "FIRST_MESSAGE_TIMEOUT_S", 0.001)

    class Ended(Silent):
        async def abort(self, _code: grpc.StatusCode, _details: str) -> None:
            raise grpc.aio.UsageError("Abort already called!")

    asyncio.run(TrainingService(JobManager())._train(None, Ended()))  # type: ignore[arg-type]
