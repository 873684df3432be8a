"""If memory cannot be shared, `auto` silently uses messages, and `shm` reports the reason."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any

import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array
from paramserver.wire.transport import shared_memory as sharing
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import decode_server_message, encode
from paramserver.wire.transport.shared_memory import MemoryOffer
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.session import WorkerSession

pytestmark = pytest.mark.skipif(not sharing.AVAILABLE, reason="this system has no memory to share")

JOB = Job.from_dict({"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear"}})


class ScriptedStream:
    """A stream from which a worker receives a list of messages."""

    address = "there:50051"
    uses_data_channel = False
    last_sent = 0.0

    def __init__(self, *messages: pb.TrainResponse) -> None:
        self._messages = deque(messages)

    async def send(self, message: pb.TrainRequest, _payload: Array | None = None) -> None:
        pass

    async def receive(self) -> tuple[pb.TrainResponse, memoryview] | None:
        return decode_server_message(encode(self._messages.popleft())) if self._messages else None


def follow(transport: str, *messages: pb.TrainResponse) -> None:
    stream: Any = ScriptedStream(*messages)
    asyncio.run(WorkerSession(WorkerIdentity("w"), transport=transport).follow(stream))


def welcome(secret: bytes) -> pb.TrainResponse:
    return pb.TrainResponse(welcome=pb.Welcome(protocol=PROTOCOL, chunk_bytes=1 << 20, memory_secret=secret))


@pytest.mark.parametrize("transport", ["auto", "shm", "stream"])
def test_shared_memory_is_used_unless_the_transport_is_stream(transport: str) -> None:
    offer = MemoryOffer()
    follow(transport, welcome(offer.secret))
    assert (offer.accept() is None) == (transport == "stream")


@pytest.mark.parametrize(
    ("secret", "reason"),
    [
        (b"", r"the server at there:50051 offers no shared memory"),
        (bytes(32), r"the server at there:50051 runs on another machine, in another container or as another user"),
    ],
)
def test_without_shared_memory_auto_falls_back_and_shm_fails_with_the_reason(secret: bytes, reason: str) -> None:
    follow("auto", welcome(secret))
    with pytest.raises(RequestError, match=f"transport shm is impossible: {reason}"):
        follow("shm", welcome(secret))


def test_shm_fails_if_the_server_cannot_read_the_memory_of_the_worker() -> None:
    started = pb.TrainResponse(job=pb.JobStarted(job_id="j", job_json=JOB.to_json(), heartbeat_s=100.0))
    layout = pb.TrainResponse(layout=pb.Layout(tensors=[pb.Tensor(name="w", shape=[1])]))
    follow("auto", started, layout)
    with pytest.raises(RequestError, match=r"the server at there:50051 cannot read this process's memory"):
        follow("shm", started, layout)
