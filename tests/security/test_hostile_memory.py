"""A worker can make the server read only memory that it has sent on the socket of its own stream."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

import numpy as np
import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.shared_memory import AVAILABLE, MemorySocket, SharedVector
from tests.support.processes.cluster import Cluster, Control
from tests.support.processes.raw_worker import RawWorker

pytestmark = pytest.mark.skipif(not AVAILABLE, reason="this system has no memory to share")


@pytest.fixture
def control(cluster: Cluster) -> Control:
    control = cluster.server()
    job = {"task": {"use": "somebody:Elses"}, "data": {"source": "nowhere", "shards": 1}}
    control.submit({**job, "train": {"dtype": "float64", "steps": 5}})
    return control


@contextmanager
def joined(control: Control, name: str, is_near: bool = True) -> Iterator[tuple[RawWorker, MemorySocket | None]]:
    with closing(RawWorker(control, name, pb.Join())) as worker:
        worker.send(join=pb.Join(protocol=PROTOCOL, worker=name))
        welcome = worker.expect("welcome").welcome
        worker.chunk_bytes = welcome.chunk_bytes
        yield worker, MemorySocket.connect(welcome.memory_secret) if is_near else None


@pytest.mark.parametrize(("is_near", "reason"), [(False, "without sharing memory"), (True, "was not sent")])
def test_a_worker_cannot_name_the_memory_of_another(control: Control, is_near: bool, reason: str) -> None:
    with joined(control, "thief", is_near) as (thief, _memory):
        work, theta = thief.begin(1, {"w": np.zeros(4)})
        assert bool(theta) != is_near
        with joined(control, "owner") as (_, memory):
            assert memory is not None
            thief.send(slot=pb.Slot(memory=memory.send(SharedVector.create(4, np.dtype(np.float64)))))
            thief.send(push=pb.Push(term=work.assignments[0].term, samples=1, shared=True))
            assert reason in thief.status_code()[1]
    assert control.status().version == 0


def test_the_slots_of_a_worker_are_limited(control: Control) -> None:
    with joined(control, "greedy") as (worker, memory):
        assert memory is not None
        worker.begin(1, {"w": np.zeros(4)})
        for number in range(35):
            worker.send(slot=pb.Slot(number=number, memory=memory.send(SharedVector.create(4, np.dtype(np.float64)))))
        worker.send(leave=pb.Leave())
        assert "more than 34 slots" in worker.status_code()[1]
