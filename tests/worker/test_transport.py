"""If memory cannot be shared, `auto` silently uses messages, and `shm` reports the reason."""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections import deque
from typing import Any

import numpy as np
import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array
from paramserver.wire.transport import shared_memory as sharing
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import decode_server_message, encode
from paramserver.wire.transport.shared_memory import PROBE_BYTES, SharedVector
from paramserver.worker.identity import Identity
from paramserver.worker.session import WorkerSession

pytestmark = pytest.mark.skipif(not sharing.AVAILABLE, reason="this system has no memory to share")

JOB = Job.from_dict({"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear"}})
NOBODY = pb.SharedMemory(pid=2**22 + 1, descriptor=3)


class Script:
    """A stream from which a worker receives a list of messages. It records the worker's proofs."""

    address = "there:50051"
    uses_data_channel = False
    last_sent = 0.0

    def __init__(self, *messages: pb.TrainResponse) -> None:
        self._messages = deque(messages)
        self.proofs: list[bytes] = []

    async def send(self, message: pb.TrainRequest, _payload: Array | None = None) -> None:
        assert not message.HasField("share")

    async def share(self, proof: bytes) -> None:
        self.proofs.append(proof)

    async def receive(self) -> tuple[pb.TrainResponse, memoryview] | None:
        return decode_server_message(encode(self._messages.popleft())) if self._messages else None


def proofs(transport: str, *messages: pb.TrainResponse) -> list[bytes]:
    """Return the proofs that a worker sends after these messages."""
    stream: Any = Script(*messages)
    asyncio.run(WorkerSession(Identity("w"), transport=transport).follow(stream))
    return stream.proofs


def welcome(probe: pb.SharedMemory | None) -> pb.TrainResponse:
    digest = hashlib.sha256(bytes(range(PROBE_BYTES))).digest()
    return pb.TrainResponse(
        welcome=pb.Welcome(protocol=PROTOCOL, chunk_bytes=1 << 20, probe=probe, probe_sha256=digest)
    )


def test_the_probe_of_another_server_with_the_same_process_id_is_no_proof() -> None:
    """Machines that were started in the same way have the same process ids. Their workers would prove each other."""
    other = SharedVector.create(PROBE_BYTES, np.dtype(np.uint8))
    assert proofs("auto", welcome(pb.SharedMemory(pid=os.getpid(), descriptor=other.descriptor))) == []


def test_visible_shared_memory_is_used_unless_the_transport_is_stream() -> None:
    probe = SharedVector.create(PROBE_BYTES, np.dtype(np.uint8))
    probe.values[:] = np.arange(PROBE_BYTES)
    seen = welcome(pb.SharedMemory(pid=os.getpid(), descriptor=probe.descriptor))
    assert proofs("auto", seen) == [bytes(range(PROBE_BYTES))]
    assert proofs("shm", seen) == [bytes(range(PROBE_BYTES))]
    assert proofs("stream", seen) == []


@pytest.mark.parametrize(
    ("probe", "reason"),
    [
        (None, r"the server at there:50051 offers no shared memory"),
        (NOBODY, r"the server at there:50051 runs on another machine, in another container or as another user"),
    ],
)
def test_without_shared_memory_auto_falls_back_and_shm_fails_with_the_reason(
    probe: pb.SharedMemory | None, reason: str
) -> None:
    assert proofs("auto", welcome(probe)) == []
    with pytest.raises(ProtocolError, match=f"transport shm is impossible: {reason}"):
        proofs("shm", welcome(probe))


def test_shm_fails_if_the_server_cannot_read_the_memory_of_the_worker() -> None:
    started = pb.TrainResponse(job=pb.JobStarted(job_id="j", job_json=JOB.to_json(), heartbeat_s=100.0))
    layout = pb.TrainResponse(layout=pb.Layout(tensors=[pb.Tensor(name="w", shape=[1])]))
    assert proofs("auto", started, layout) == []
    with pytest.raises(ProtocolError, match=r"the server at there:50051 cannot read this process's memory"):
        proofs("shm", started, layout)
