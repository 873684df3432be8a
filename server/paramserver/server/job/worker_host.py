"""What every server does for its workers, whether it runs the job or follows a coordinator."""

from __future__ import annotations

from abc import ABC, abstractmethod

from paramserver.server.job.worker_session import Session
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.parameter_partitions import Place
from paramserver.wire.transport.shared_memory import is_copied, make_probe


class WorkerHost(ABC):
    """The server that workers join. Belongs to the event loop, so it needs no lock."""

    def __init__(self, place: Place) -> None:
        self.place = place
        #: Random id of the current connection between the servers, see `Lead`; empty if there is none.
        self.cluster = b""
        self.sessions: dict[str, Session] = {}
        #: Random bytes in shared memory. A worker proves that it can map this memory by sending them back.
        self.probe = make_probe()

    def check(self, join: pb.Join) -> None:
        """Raise an error if the worker cannot join, for example because it expects another server."""
        self.place.check(join)

    def take(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None:
        """Handle a message of a worker, unless a newer stream has its name."""
        if message.HasField("share"):
            session.shares_memory = is_copied(self.probe, message.share.copy.pid, message.share.copy.descriptor)
        elif self.sessions.get(session.name) is session:
            self._pass_to_run(session, message, payload)

    def end_streams(self) -> None:
        """End the streams of all workers, which then try to reconnect."""
        for session in self.sessions.values():
            session.close()

    def heartbeat(self, session: Session) -> None:  # noqa: B027 (followers do not watch for silent workers)
        """Note that a message from a worker has begun to arrive."""

    @abstractmethod
    def join(self, session: Session) -> None:
        """Add a worker."""

    @abstractmethod
    def leave(self, session: Session, reason: str) -> None:
        """Forget a worker whose stream has ended."""

    @abstractmethod
    def _pass_to_run(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None: ...
