"""One range of θ: takes in the workers' tensors, and executes the controller's commands."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Protocol

import numpy as np

from paramserver.server.engine import events as ev
from paramserver.server.partition import delivery
from paramserver.server.partition.first_parameters import receive_parameters
from paramserver.server.partition.intake import Admission, Received, open_slot, receive_push, receive_rows, split_pushes
from paramserver.server.partition.noise import Noise
from paramserver.server.partition.store import Store
from paramserver.server.partition.worker_session import Session
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ModelError, ProtocolError, StateError
from paramserver.wire.job.methods import Methods
from paramserver.wire.job.schema import Job, TrainSection
from paramserver.wire.tensors.layout import Array

log = logging.getLogger(__name__)


class Owner(Protocol):
    """Receives what a partition takes in: the `Controller`, or on a follower the end of the stream to it."""

    @property
    def engine(self) -> Admission:
        """Says whether a message is expected, so that the partition does not assemble one that will be refused."""

    def take_gradients(self, session: Session, received: Sequence[Received], last: pb.Push) -> None:
        """Handle the gradients that a message has completed, if any; `last` is its last push, which may ask for θ."""

    def feed(self, event: ev.Event) -> None:
        """Handle any other outcome of a message."""


class Partition:
    """The part of a job's θ that one server holds. A single server has one partition with all of θ.

    It has two inputs. Workers send tensors to `take`, which assembles and checks them and passes the result to an
    `Owner`. The controller sends commands: `hold`, `measure`, `apply`, `keep_best`, `switch_policy` and `why_unusable`.
    It calls them directly on its own server, and through a `RemotePartition` on the others.

    Invariants:
        - A partition decides nothing. No message of a worker changes θ, apart from the first parameters.
        - A gradient reaches the owner only if this part of it is complete and finite.
        - All partitions of a job get the same updates in the same order, and add their gradients in the order of
          the sum tree. So the bits of θ do not depend on how it is divided.
        - No method waits, and all run in the server's event loop, so no lock is needed.

    Args:
        number: the position of this range in θ, from 0.
        job: the job, with its current policy.
        sessions: the workers that are connected to this server, by name.
    """

    def __init__(self, number: int, job: Job, methods: Methods, sessions: Mapping[str, Session]) -> None:
        self.number = number
        self.job = job
        #: None before the first parameters.
        self.store: Store | None = None
        self._methods = methods
        self._sessions = sessions

    def take(
        self, session: Session, kind: str | None, message: pb.TrainRequest, payload: memoryview, owner: Owner
    ) -> None:
        """Handle a worker's message about tensors; `kind` names its field that is set.

        Raises:
            ParamserverError: if it breaks the protocol so badly that the stream has to end.
        """
        match kind:
            case "push":
                self._take_pushes(session, [(message.push, payload)], owner)
            case "pushes":
                self._take_pushes(session, split_pushes(session.name, message.pushes.pushes, payload), owner)
            case "pull_rows":
                pull = message.pull_rows
                if refusal := owner.engine.check(session.name, pull.shard, pull.term, pull.step):
                    delivery.send_refusal(session, refusal)
                else:
                    owner.feed(delivery.send_rows(session, pull, payload, self.store))
            case "push_rows":
                if event := receive_rows(session, message.push_rows, payload, owner.engine, self.store):
                    owner.feed(event)
            case "slot":
                if not owner.engine.ended:
                    open_slot(session, message.slot, self.store, self.job.data.shards)
            case "initial":
                self._take_initial(session, message.initial, payload, owner)
            case other:
                raise ProtocolError(
                    f"worker {session.name} sent {other or 'an empty message'}, which is not allowed here"
                )

    def _take_pushes(self, session: Session, pushes: Sequence[tuple[pb.Push, memoryview]], owner: Owner) -> None:
        """Handle the gradients of one message, or a chunk of one."""
        complete = []
        for push, payload in pushes:
            received = receive_push(session, push, payload, owner.engine, self.store, self.job)
            if isinstance(received, Received):
                complete.append(received)
            elif received is not None:
                owner.feed(received)
        owner.take_gradients(session, complete, push)

    def _take_initial(self, session: Session, initial: pb.Initial, payload: memoryview, owner: Owner) -> None:
        engine = owner.engine
        if engine.phase != "initialise" or engine.check(session.name, initial.shard, initial.term, 0) is not None:
            return
        received = receive_parameters(
            session, initial, payload, self.job, self._methods, self.number, engine.total_steps
        )
        if isinstance(received, Store):
            self.store = received
            received = ev.Initialised(session.name, initial.shard, initial.term)
        owner.feed(received)

    def hold(self, received: Received) -> None:
        """Keep a gradient until an update names it. It replaces an earlier one of the same shards."""
        assert self.store is not None
        self.store.hold(received.header.node, received.values, received.rows)

    def hold_logged(self, shard: int, pieces: Sequence[bytes | memoryview]) -> None:
        """Keep a gradient of the write-ahead log for its update.

        Raises:
            StateError: if it does not fit the job.
        """
        store, values = self.store, b"".join(pieces)
        if store is None or not 0 <= shard < self.job.data.shards:
            raise StateError(f"the log holds a gradient of shard {shard}, which the job does not have")
        if len(values) != store.theta.nbytes:
            raise StateError(f"the log holds a gradient of {len(values)} bytes, {store.theta.nbytes} are expected")
        store.hold_vector(shard, np.frombuffer(values, store.layout.dtype))

    def measure(self, update: ev.Apply) -> tuple[Array, list[float]]:
        """Return this partition's share of the squared norm of an update's gradient, see `Store.measure`."""
        assert self.store is not None
        return self.store.measure(update.gradients)

    def apply(self, update: ev.Apply, noise: Noise | None = None) -> float | None:
        """Update θ with gradients that are held here; return the gradient's norm if the job needs it."""
        assert self.store is not None
        return self.store.apply(update.version, update.step, update.gradients, update.squares, noise)

    def keep_best(self, keep: ev.Keep) -> None:
        """Keep a copy of θ, which has the best validation score so far."""
        assert self.store is not None
        self.store.keep_best(keep.version, keep.is_extra)

    def switch_policy(self, train: TrainSection, keeps_gradients: bool = False) -> None:
        """Continue under another policy; discard the gradients that are held unless `keeps_gradients` is set."""
        self.job = self.job.model_copy(update={"train": train})
        if self.store is None:
            return
        was_volatile = self.store.is_volatile
        self.store.switch_policy(self.job, keeps_gradients)
        for session in self._sessions.values():
            # The layout tells a worker how to read θ in shared memory.
            if session.memory is not None and self.store.is_volatile != was_volatile:
                session.knows_layout, session.held = False, None

    def why_unusable(self) -> str:
        """Return why this part of θ cannot be the result of the job; empty if it can."""
        assert self.store is not None
        return self.store.why_unusable()


def log_failure(error: Exception, version: int) -> str:
    """Log an error that ends the job, and return the reason for clients."""
    log.error("the job cannot continue", exc_info=error)
    if isinstance(error, ModelError):
        # Raised by a user-defined method.
        return str(error)
    return f"the server failed at version {version}: {type(error).__name__}: {error}"
