"""What every server does for its workers, whether it runs the job or follows a coordinator."""

from __future__ import annotations

import logging
import math
import time
from abc import ABC, abstractmethod

from paramserver.server.partition.totals import Totals
from paramserver.server.partition.worker_session import MessageHandler, Session
from paramserver.system.memory import available_bytes, used_bytes
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import Busy, ProtocolError, Unreachable
from paramserver.wire.security.named_keys import ROOT
from paramserver.wire.security.ownership import KeyIdentity
from paramserver.wire.tensors.partitions import Place
from paramserver.wire.versions import check_protocol

log = logging.getLogger(__name__)

#: Number of refused workers that the status shows.
_MAX_REFUSALS = 8

#: Maximum number of the fallback messages that the status shows.
_MAX_FALLBACKS = 8

#: Maximum age of the cached memory statistics. Reading them takes a millisecond.
_MEMORY_INTERVAL_S = 1.0


class WorkerHost(ABC):
    """The server that workers join. Belongs to the event loop, so it needs no lock."""

    def __init__(self, place: Place) -> None:
        self.place = place
        #: Random id of the current connection between the servers, see `Lead`; empty if there is none.
        self.cluster = b""
        self.sessions: dict[str, Session] = {}
        self._job: MessageHandler | None = None
        self.totals = Totals()
        #: The key to which the current job belongs.
        self.owner = ROOT
        #: The size limit enforced by `check_state`. Followers receive it from the coordinator.
        self.max_state_bytes = 0
        #: Why the last workers of another protocol version were refused, by name.
        self.refusals: dict[str, str] = {}
        self._memory = 0, 0
        self._memory_read_at = -math.inf

    def check_protocol(self, join: pb.Join) -> None:
        """Refuse a worker of another protocol version, which would compute different gradients for the same job.

        Raises:
            ProtocolError: with the name of the worker and both versions.
        """
        name = join.worker
        last_reason = self.refusals.pop(name, "")
        try:
            check_protocol(f"worker {name!r}", join.protocol)
        except ProtocolError as error:
            reason = str(error)
            self.refusals = dict([*self.refusals.items(), (name, reason)][-_MAX_REFUSALS:])
            if reason != last_reason:
                log.warning("%s", reason)
            raise

    def check(self, join: pb.Join, key: KeyIdentity) -> None:
        """Raise an error if the worker cannot join, for example because it expects another server."""
        self.place.check(join)
        older = self.sessions.get(join.worker)
        if older is None or older.key == key or "member" not in (key.role, older.key.role):
            return
        # The team's workers come first, and then those of the job's owner. The other worker tries again, so
        # that taking a name neither ends another worker nor keeps it from a job.
        if key.role == "member" and (older.key.role != "member" or key.name != self.owner):
            raise Unreachable(f"worker name {join.worker!r} is taken by the key {older.key.name}; choose another name")

    def bind_streams(self, job: MessageHandler | None) -> None:
        """Let a job handle the messages of all present and future workers that may compute for `owner`."""
        self._job = job
        for session in self.sessions.values():
            self._bind(session)

    def _remove_session(self, name: str) -> None:
        """Remove a worker's session, if it has one. The session may live on, but must not keep its job in memory."""
        if name in self.sessions:
            self.sessions.pop(name).job = None

    def _bind(self, session: Session) -> None:
        session.job = self._job if session.key.computes_for(self.owner) else None

    def on_message(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None:
        """Note that a worker is present, and pass its message to the job to which its stream is bound."""
        kind = message.WhichOneof("kind")
        if kind == "heartbeat" and message.heartbeat.fallback:
            session.fallback = message.heartbeat.fallback
            return
        if self.sessions.get(session.name) is not session:
            # Ignore the message: a newer stream has replaced this one.
            return
        if session.presence is not None and session.presence.is_silent:
            session.presence.joined()
        if session.job is None:
            self._on_message_without_job(session, message)
            return
        session.job.on_message(session, message, payload)
        if kind in ("initial", "push_rows"):
            self._check_arriving(session)

    def _check_arriving(self, session: Session) -> None:
        """Fail the job if the first parameters, or the rows of gradients that a worker is sending, are too large."""
        nbytes = session.rows.nbytes
        if session.initial is not None:
            nbytes += sum(other.initial.nbytes for other in self.sessions.values() if other.initial is not None)
        try:
            self.check_state(session.key.limited_as(self.owner), nbytes)
        except Busy as error:
            session.drop_tensors()
            self._fail_job(str(error))

    def check_state(self, key: str, nbytes: int) -> None:
        """Check the size of a job's state; raise `Busy` if it exceeds the key's limit."""
        if key != ROOT and nbytes > self.max_state_bytes:
            raise Busy(
                f"the job's state takes at least {nbytes / 1e6:,.1f} MB, but the key {key} is limited to "
                f"{self.max_state_bytes / 1e6:,.1f} MB, half of `serve --quota` or a quarter of the server's memory, "
                "whichever is less. Use a smaller model, or the server's own key for the job and its workers"
            )

    def memory(self) -> tuple[int, int]:
        """Return the bytes of memory that this process uses, and how many more it could use."""
        if time.monotonic() >= self._memory_read_at + _MEMORY_INTERVAL_S:
            self._memory = used_bytes(), available_bytes()
            self._memory_read_at = time.monotonic()
        return self._memory

    def end_streams(self) -> None:
        """End the streams of all workers, which then try to reconnect."""
        for session in self.sessions.values():
            session.close()

    def fallbacks(self) -> list[str]:
        """Return why connected workers have no data channel, each reason once."""
        return sorted({session.fallback for session in self.sessions.values()} - {""})[:_MAX_FALLBACKS]

    @abstractmethod
    def join(self, session: Session) -> None:
        """Add a worker."""

    @abstractmethod
    def leave(self, session: Session, reason: str) -> None:
        """Forget a worker whose stream has ended."""

    @abstractmethod
    def _on_message_without_job(self, session: Session, message: pb.TrainRequest) -> None:
        """Handle a message on a stream that is bound to no job."""

    @abstractmethod
    def _fail_job(self, reason: str) -> None:
        """End the current job as failed."""
