"""A worker of two servers that a test drives message by message."""

from __future__ import annotations

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.features import PROTOCOL
from tests.support.processes.cluster import Array
from tests.support.processes.raw_worker import RawWorker
from tests.support.processes.servers import Servers


class ManualWorker:
    """A worker of two servers, driven message by message."""

    def __init__(self, servers: Servers, name: str) -> None:
        self.other = RawWorker(servers.controls[1], name, pb.Join())
        self.other.send(join=pb.Join(protocol=PROTOCOL, worker=name, partition=1, partitions=2))
        welcome = self.other.expect("welcome").welcome
        self.main = RawWorker(servers.coordinator, name, pb.Join())
        self.main.send(join=pb.Join(protocol=PROTOCOL, worker=name, partitions=2))
        assert self.main.expect("welcome").welcome.cluster == welcome.cluster != b""

    def send_statistics(self) -> int:
        """Send the statistics of the only shard. Return the term under which the first θ is then requested."""
        self.main.pull()
        (shard_stats,) = self.main.work()[0].assignments
        self.main.send(shard_stats=pb.ShardStats(shard=0, term=shard_stats.term, rows=10, features=3))
        self.main.pull()
        (initial,) = self.main.work()[0].assignments
        return initial.term

    def send_initial(self, partition: int, term: int, values: Array) -> None:
        message = pb.Initial(shard=0, term=term, tensors=[pb.Tensor(name="w", shape=[4])])
        (self.main, self.other)[partition].send(values.tobytes(), initial=message)

    def begin(self, theta: Array) -> pb.Work:
        term = self.send_statistics()
        self.send_initial(1, term, theta[2:])
        self.send_initial(0, term, theta[:2])
        self.main.pull()
        return self.main.work()[0]

    def fetch(self, work: pb.Work, number: int = 0) -> Array:
        self.other.send(pull=pb.PullWork(version=work.version, number=number))
        found, values = self.other.work()
        assert (found.version, list(found.assignments)) == (work.version, [])
        return np.frombuffer(values)

    def push(self, partition: int, work: pb.Work, values: Array) -> None:
        (self.main, self.other)[partition].push(work, 0, values)

    def close(self) -> None:
        self.main.close()
        self.other.close()
