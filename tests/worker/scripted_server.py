"""A scripted server, for tests of how a worker reacts."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from paramserver.models.loading.access import Access
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import (
    Message,
    decode_server_message,
    decode_worker_message,
    encode,
    frame,
    whole,
)
from paramserver.worker.compute import GradientComputation
from paramserver.worker.exchange.gradient import Gradient
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.session import WorkerSession


class ScriptedStream:
    """A stream from which a worker receives a list of messages. It records the worker's messages."""

    address = "script"
    uses_data_channel = False

    def __init__(self, messages: Iterable[pb.TrainResponse]) -> None:
        self._messages = iter(messages)
        self.said: list[pb.TrainRequest] = []
        self.last_sent = 0.0

    async def send(self, message: pb.TrainRequest, payload: Array | None = None) -> None:
        await self.send_all([frame(message, payload)])

    async def send_all(self, messages: Sequence[Message]) -> None:
        self.said += [decode_worker_message(whole(message))[0] for message in messages]

    async def receive(self) -> tuple[pb.TrainResponse, memoryview] | None:
        await asyncio.sleep(0)
        message = next(self._messages, None)
        return None if message is None else decode_server_message(encode(message))


def work(*names: tuple[int, int, int]) -> pb.TrainResponse:
    assignments = [
        pb.Assignment(kind=pb.Assignment.KIND_GRADIENT, shard=shard, term=term, step=step)
        for shard, term, step in names
    ]
    return pb.TrainResponse(work=pb.Work(version=0, store_id=1, last=True, assignments=assignments))


def followed(job: Job, *messages: pb.TrainResponse, step_s: float = math.inf) -> ScriptedStream:
    """Return the stream of a worker that received these messages; its gradients are ones, and seem to take `step_s`
    seconds."""
    stream: Any = ScriptedStream(
        [
            pb.TrainResponse(welcome=pb.Welcome(protocol=PROTOCOL, chunk_bytes=1 << 20)),
            pb.TrainResponse(job=pb.JobStarted(job_id="j", job_json=job.to_json(), heartbeat_s=100.0)),
            pb.TrainResponse(layout=pb.Layout(tensors=[pb.Tensor(name="w", shape=[1])], job_id="j", store_id=1)),
            pb.TrainResponse(work=pb.Work(store_id=1), payload=np.zeros(1, job.train.dtype).tobytes()),
            *messages,
        ]
    )

    async def compute(
        _computation: GradientComputation, _theta: object, _shard: int, _step: int, _out: object
    ) -> Gradient:
        return Gradient(1.0, {"w": np.ones(1)}, 1)

    worker_session = WorkerSession(WorkerIdentity("w"), Access.unrestricted(), compute)
    worker_session.runner.last_step_s = step_s

    async def follow() -> None:
        await worker_session.follow(stream)
        for _ in range(10):
            await asyncio.sleep(0)
        assert asyncio.all_tasks() == {asyncio.current_task()}, "a task is still running after the end of the stream"

    asyncio.run(follow())
    script: ScriptedStream = stream
    return script
