"""Lets a rank that makes unary calls take part in a job like a worker on a stream. The engine sees no difference."""

from __future__ import annotations

import secrets
from collections.abc import Callable

from paramserver.server.controller.controller import Controller
from paramserver.server.controller.inbox import CompletePush
from paramserver.server.engine import events as ev
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.partition.intake import Discarded, Received, header_of, receive_push
from paramserver.server.partition.worker_session import Session
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError
from paramserver.wire.security.ownership import KeyIdentity
from paramserver.wire.tensors.layout import Array, Layout, theta_sha256


class UnaryRank:
    """One rank of the running job on a single server. Use it only until the next `await`.

    The rank's session is created by its first call, and stays until the job ends. Nothing is lost with it in a crash,
    because the shard's clock says which step comes next.

    Args:
        intercept_grant: called whenever the engine lets the rank proceed; see `Session.intercept_grant`.

    Raises:
        Busy, Unreachable: if a worker on a stream has the rank.
    """

    def __init__(
        self,
        jobs: JobManager,
        controller: Controller,
        rank: int,
        key: KeyIdentity,
        host: str,
        intercept_grant: Callable[[ev.Grant], bool],
    ) -> None:
        self._jobs = jobs
        self._controller = controller
        self._rank = rank
        self._shard = controller.engine.shards[rank]
        session = jobs.programs.holder_of(controller.job_id, rank)
        if session is None or not session.is_unary:
            name = f"rank-{rank}-{secrets.token_hex(3)}"
            join = pb.Join(worker=name, host=host, accepts=[rank], program=controller.job_id)
            jobs.programs.claim_rank(join)
            # A closed session discards the messages that a stream would carry.
            session = Session(join, key=key, totals=jobs.totals, is_unary=True, closed=True, has_left=True)
            session.intercept_grant = intercept_grant
            jobs.join(session)
        self.session = session
        jobs.programs.note_presence()

    def ask_for_work(self) -> bool:
        """Return whether the policy lets the rank proceed. If it does not, `intercept_grant` is called once it does."""
        name = self.session.name
        shard = self._shard
        engine = self._controller.engine
        has_step = shard.busy and not shard.recalled and shard.assigned_step == engine.clocks[self._rank]
        self._controller.feed(ev.Heartbeat(name) if has_step else ev.Pulled(name))
        return shard.busy

    def initialise(self, layout: Layout, theta: Array) -> None:
        """Send the first θ, if it is this rank's turn. Then leave, because the caller may only be creating the job."""
        if self._controller.store is None and self.ask_for_work():
            initial = pb.Initial(shard=self._rank, term=self._shard.term, tensors=layout.to_proto())
            initial.init_sha256 = theta_sha256(layout.views(theta))
            self._jobs.on_message(self.session, pb.TrainRequest(initial=initial), theta.data.cast("B"))
        self._jobs.leave(self.session, "it has created the job")

    def keep_old_values(self) -> None:
        """Remember the averaged tensors that the rank has just pulled, because it will push their changes."""
        store = self._controller.store
        assert store is not None
        if names := store.updater.pushed_as_values:
            theta = store.layout.views(store.theta)
            self.session.old_values = store.version, {name: theta[name].copy() for name in names}

    def push(self, push: pb.Push, gradient: Array) -> str:
        """Hand a gradient to the engine; return why it is refused, or an empty string if it is accepted.

        Args:
            push: its step, version, samples and loss.
            gradient: the flat vector, multiplied by the samples.

        Raises:
            RequestError: if the push is invalid. Unlike on a stream, this is not held against the worker.
        """
        engine = self._controller.engine
        # After a restart, the server does not know that it has given out this step. A step that a change of policy
        # has recalled needs a new Pull.
        if push.step == engine.clocks[self._rank] and not self._shard.recalled and not self.ask_for_work():
            return f"rank {self._rank} may not begin step {push.step} yet"
        push.shard = self._rank
        push.term = self._shard.term
        header = header_of(self.session.name, push)
        refusal = engine.check_gradient(header)
        if refusal is None:
            self._controller.inbox.put(CompletePush([self._receive(push, gradient)], pulls=False))
            return ""
        if refusal.code is not ev.Code.INVALID:
            # Pass the refused push to the engine anyway, so that the status counts it.
            self._controller.feed(Discarded(header))
        elif engine.policy.has_rounds:
            # Raise only in modes with rounds. In other modes, a version ahead of the server's is normal after a crash.
            raise RequestError(f"the gradient is refused: {refusal.reason}. Send the step and version of your Pull")
        return refusal.reason

    def _receive(self, push: pb.Push, gradient: Array) -> Received:
        controller = self._controller
        store = self._controller.store
        assert store is not None
        if store.updater.pushed_as_values:
            changes = store.layout.views(gradient)
            if self.session.old_values[0] != push.version:
                # The old values are unknown, as after a restart. The gradient counts, but these changes do not.
                self.keep_old_values()
                for name in store.updater.pushed_as_values:
                    changes[name][...] = 0
            for name, old in self.session.old_values[1].items():
                changes[name][...] = old * push.samples - changes[name]
        for offset in range(0, gradient.size, store.chunk):
            push.offset = offset
            chunk = gradient[offset : offset + store.chunk].data.cast("B")
            received = receive_push(self.session, push, chunk, controller.engine, store, controller.job)
            if isinstance(received, ev.Misbehaved):
                raise RequestError(received.reason)
        assert isinstance(received, Received)
        return received
