"""The server frees a sent message while it waits for the worker's next one."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from typing import Any

import numpy as np

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.store import Store
from paramserver.server.partition.worker_session import Session
from paramserver.server.rpc import training_service as training
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Layout
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import SplitMessage, decode_server_message, whole


class Answer(list[bytes]):
    """An answer whose release a test can observe."""


def test_an_answer_is_freed_once_it_is_sent() -> None:
    session = Session(pb.Join(protocol=PROTOCOL, worker="w"))
    sent: list[bytes] = []

    class Context:
        async def write(self, message: bytes) -> None:
            sent.append(message)

    async def send() -> None:
        answer = Answer([b"theta", b"work"])
        seen = weakref.ref(answer)
        session.deliver(answer)
        del answer
        context: Any = Context()
        writer = asyncio.create_task(training._write(session, context))
        while session._waiting is None:
            await asyncio.sleep(0)
        assert sent == [b"theta", b"work"]
        assert seen() is None
        writer.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await writer

    asyncio.run(send())


def test_serialized_theta_is_freed_and_rebuilt_for_a_late_worker() -> None:
    job = Job.from_dict({"task": {"use": "m"}, "data": {"source": "d", "shards": 1}})
    size = (5 << 20) // 4
    store = Store(job, BUILT_IN, Layout([("t", (size,))], "float32"), [np.arange(size, dtype=np.float32)], 9)
    message = pb.TrainResponse(work=pb.Work(version=0, last=True))
    first = store.messages(message, on_channel=False)
    assert store.messages(message, on_channel=False)[0] is first[0], "encoded once for all workers"
    store.release_messages()
    again = store.messages(message, on_channel=False)
    assert again[0] is not first[0]
    assert [whole(each) for each in again] == [whole(each) for each in first]


def test_theta_queued_for_a_slow_reader_does_not_change_with_later_updates() -> None:
    job = Job.from_dict({"task": {"use": "m"}, "data": {"source": "d", "shards": 1}, "train": {"mode": "async"}})
    size = (3 << 20) // 4
    values = np.arange(size, dtype=np.float32)
    store = Store(job, BUILT_IN, Layout([("t", (size,))], "float32"), [values.copy()], 9)
    waiting = store.messages(pb.TrainResponse(work=pb.Work(version=0, last=True)), on_channel=False)
    assert any(isinstance(message, SplitMessage) for message in waiting), "nothing is copied before θ changes"
    for version in (1, 2):
        store.hold_vector(0, np.ones(size, np.float32))
        store.apply(version, version, [GradientHeader("w", 0, 1, version - 1, version - 1, 1, 0.5)])
    payloads = [decode_server_message(whole(message))[1] for message in waiting]
    assert (np.concatenate([np.frombuffer(payload, np.float32) for payload in payloads]) == values).all()
    assert not (store.theta == values).any()
