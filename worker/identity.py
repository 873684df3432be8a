"""A worker's name and abilities."""

from __future__ import annotations

import os
import socket
from dataclasses import dataclass, field
from typing import NamedTuple

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.features import FEATURES, PROTOCOL
from paramserver.worker.arithmetic import describe_platform


class LastWork(NamedTuple):
    """What a worker reports of its last stream, so that a restarted server can tell how far θ had come."""

    version: int = 0
    #: `Rollback.term` of the job's start on that stream.
    term: int = 0


@dataclass(frozen=True, slots=True)
class WorkerIdentity:
    """The worker's name and abilities, as reported to the server."""

    name: str
    #: Shards that the worker can compute; empty: all.
    accepts: tuple[int, ...] = ()
    #: The name of its site, if the worker has its own data.
    site: str = ""
    #: Whether the server acknowledges each gradient.
    acknowledge: bool = False
    #: The id of the job, if the worker is a user's program; otherwise empty.
    program: str = ""
    #: Whether the worker is a program with `repeat=False`.
    cannot_repeat: bool = False
    #: See `Initial.init_sha256`.
    init_sha256: str = ""
    #: A random id for this process. The PID is not enough, because PIDs often collide across containers.
    instance: int = field(default_factory=lambda: int.from_bytes(os.urandom(8), "little"))

    def join(self, job_id: str = "", processes: int = 1, bytes_per_s: float = 0.0) -> pb.Join:
        """Return the first message of a stream; `job_id` is the worker's last job, unless it saw that job end."""
        return pb.Join(
            protocol=PROTOCOL,
            worker=self.name,
            host=socket.gethostname(),
            pid=os.getpid(),
            accepts=self.accepts,
            site=self.site,
            instance=self.instance,
            acknowledge=self.acknowledge,
            features=FEATURES,
            job_id=job_id,
            program=self.program,
            cannot_repeat=self.cannot_repeat,
            bytes_per_s=bytes_per_s,
            processes=processes,
            platform=describe_platform(),
        )
