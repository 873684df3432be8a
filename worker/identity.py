"""A worker's name and abilities."""

from __future__ import annotations

import os
import socket
from dataclasses import dataclass, field

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.features import FEATURES, PROTOCOL
from paramserver.worker.arithmetic import describe_platform


def new_name() -> str:
    """Return a unique worker name: HOST-PID and a random number.

    The random number is needed because containers can share both a host name and process ids.
    """
    return f"{socket.gethostname()}-{os.getpid()}-{os.urandom(3).hex()}"


@dataclass(frozen=True, slots=True)
class Identity:
    """The worker's name and abilities, as reported to the server."""

    name: str
    #: Shards that the worker can compute; empty: all.
    accepts: tuple[int, ...] = ()
    #: Shards that no other worker can read.
    pinned: tuple[int, ...] = ()
    #: Whether the server acknowledges each gradient.
    acknowledge: bool = False
    #: See `wire.transport.features`.
    features: tuple[str, ...] = FEATURES
    #: A random number. Process ids do not identify a process: containers often have the same ones.
    instance: int = field(default_factory=lambda: int.from_bytes(os.urandom(8), "little"))

    def check(self, job: Job) -> None:
        """Check that this worker can compute a job.

        Raises:
            DataError: if each shard is the data of one worker, and this one does not have its own shard.
        """
        if job.data.sites and len(self.pinned) != 1:
            raise DataError(
                "data.sites = true, so each shard is all the data of one worker: start every worker with its own "
                f"shard, --shards pinned:0 to pinned:{job.data.shards - 1}"
            )

    def join(self, job_id: str = "", processes: int = 1, bytes_per_s: float = 0.0) -> pb.Join:
        """Return the first message of a stream; `job_id` is the worker's last job, unless it saw that job end."""
        return pb.Join(
            protocol=PROTOCOL,
            worker=self.name,
            host=socket.gethostname(),
            pid=os.getpid(),
            accepts=self.accepts,
            pinned=self.pinned,
            instance=self.instance,
            acknowledge=self.acknowledge,
            features=self.features,
            job_id=job_id,
            bytes_per_s=bytes_per_s,
            processes=processes,
            platform=describe_platform(),
        )
