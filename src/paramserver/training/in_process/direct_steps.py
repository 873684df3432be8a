"""Steps of a worker in the server's process, whose gradients reach the controller as arrays, without messages.

This makes small steps faster. Everything else works as it does with messages: the engine decides, and the
partition updates θ in the same order, so the result is bit-identical.
"""

from __future__ import annotations

import numpy as np

from paramserver.server.controller.controller import Controller
from paramserver.server.controller.inbox import CompletePush
from paramserver.server.engine import events as ev
from paramserver.server.partition.intake import Received
from paramserver.server.partition.round_sum import GradientValues
from paramserver.server.partition.worker_session import Session
from paramserver.system.signals import SignalGuard
from paramserver.wire.tensors.layout import Array, is_finite, pack
from paramserver.wire.tensors.sum_tree import PartialSums, sum_tree
from paramserver.worker import user_warnings
from paramserver.worker.compute import GradientComputation, shard_gradient
from paramserver.worker.exchange.exchange import LARGE_VECTOR_BYTES
from paramserver.worker.exchange.gradient import Gradient


class DirectSteps:
    """Computes the gradients that the controller assigns to its only worker.

    The worker session still sends the first gradient in a message, and handles all work other than the gradients of a
    plain job. If a step fails here, the session computes it again and reports the error.

    The session computes all steps of a large model, where messages cost comparatively little. It then shares memory
    with the controller, so that neither θ nor a gradient is copied, and there is only one set of buffers.
    """

    def __init__(self, controller: Controller) -> None:
        self._controller = controller
        job = controller.job
        self._is_plain = (job.wire.push, job.wire.pull, job.train.refuse_norm) == ("full", "full", 0)
        #: The worker's computation; None until its first gradient.
        self._computation: GradientComputation | None = None
        #: Read-only views of the tensors of θ. They stay valid because θ is updated in place.
        self._theta: dict[str, Array] = {}
        #: The work that is to be done next.
        self._grant: ev.Grant | None = None
        #: Whether the session takes all steps, in shared memory; None until the size of θ is known.
        self._shares_memory: bool | None = None

    async def compute(
        self, computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, out: dict[str, Array]
    ) -> Gradient:
        """Compute a gradient for the worker session, and keep `computation` so that later steps bypass the session."""
        if self._is_plain and not computation.tables:
            self._computation = computation
        return shard_gradient(computation, theta, shard, step, out if self._shares_memory else None)

    def has_work(self, session: Session) -> bool:
        """Return whether to call `work` next. Messages that are queued for the worker come first."""
        return self._grant is not None and not session.has_answers

    def accept_grant(self, grant: ev.Grant) -> bool:
        """Take over a worker's assignments if they need no messages; see `Session.intercept_grant`."""
        if self._shares_memory is None and (store := self._controller.store) is not None:
            session = self._controller.sessions[grant.worker]
            self._shares_memory = store.theta.nbytes >= LARGE_VECTOR_BYTES and session.accept_memory()
            session.memory_offer = None
        if self._shares_memory or self._computation is None:
            return False
        if any(each.kind is not ev.Kind.GRADIENT for each in grant.assignments):
            return False
        self._grant = grant
        return True

    def work(self, session: Session, guard: SignalGuard) -> None:
        """Compute the gradients that the engine has assigned, and push them under the guard."""
        grant, self._grant = self._grant, None
        assert grant is not None
        try:
            received = self._sums(grant)
        except (Exception, SystemExit):
            self._controller.send_work(session, grant)
        else:
            self._controller.statistics.add_warnings(user_warnings.pop_new())
            with guard:
                self._controller.inbox.put(CompletePush(received, pulls=True))

    def _sums(self, grant: ev.Grant) -> list[Received]:
        """Compute the gradients, and add them as a worker would, so that few are in memory at a time."""
        store = self._controller.store
        shards = [each.shard for each in grant.assignments]
        assert store is not None
        partial = PartialSums[tuple[ev.GradientHeader, Array]](sum_tree(self._controller.job.data.shards), shards)
        received = []
        for assignment in grant.assignments:
            header, flat = self._gradient(grant, assignment)
            while grant.sums and header.node not in partial.complete:
                if (halves := partial.pair(header.node, (header, flat))) is None:
                    break
                (left, flat), (right, addend) = halves
                header = left._replace(
                    summed_with=(*left.summed_with, right._replace(summed_with=()), *right.summed_with)
                )
                with np.errstate(over="ignore", invalid="ignore"):
                    flat += addend
                del halves, addend
            else:
                if not is_finite(flat):
                    raise ValueError("the worker session says which value is not finite")
                received.append(Received(header, GradientValues(store.cut(flat))))
        return received

    def _gradient(self, grant: ev.Grant, assignment: ev.Assignment) -> tuple[ev.GradientHeader, Array]:
        store = self._controller.store
        computation = self._computation
        assert store is not None
        assert computation is not None
        _, shard, term, step = assignment
        if not self._theta:
            readonly = store.theta.view()
            readonly.flags.writeable = False
            self._theta = store.layout.views(readonly)
        gradient = shard_gradient(computation, self._theta, shard, step)
        flat = np.empty(store.layout.size, store.layout.dtype)
        pack(gradient.arrays, store.layout.views(flat), scale=gradient.scale)
        header = ev.GradientHeader(
            grant.worker, shard, term, step, grant.version, gradient.samples, gradient.loss, gradient.denominator
        )
        return header, flat
