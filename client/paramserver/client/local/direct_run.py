"""A run whose only worker is in the same process. Gradients reach the server as arrays, without messages.

This halves the time of small steps. Everything else works as it does with messages: the engine decides, and the store
updates θ in the same order, so the result is bit-identical.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from paramserver.server.engine import events as ev
from paramserver.server.job.intake import Received
from paramserver.server.job.run import Run
from paramserver.server.job.worker_session import Session
from paramserver.wire.layout import Array, is_finite, pack
from paramserver.worker import user_warnings
from paramserver.worker.compute import Gradient, GradientComputation, shard_gradient


class DirectRun(Run):
    """Computes the gradients that the engine assigns.

    The worker session still sends the first gradient in a message, and handles all work other than the gradients of a
    plain job. If a step fails here, the session computes it again and reports the error.
    """

    logs_failures = False

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        job = self.job
        self._is_plain = (job.wire.push, job.wire.pull, job.train.refuse_norm) == ("full", "full", 0)
        #: The worker's computation; None until its first gradient.
        self._computation: GradientComputation | None = None
        #: Read-only views of the tensors of θ. They stay valid because θ is updated in place.
        self._theta: dict[str, Array] = {}
        #: The work that is to be done next.
        self._grant: ev.Grant | None = None

    async def compute(
        self, computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, _out: dict[str, Array]
    ) -> Gradient:
        """Compute a gradient for the worker session, and keep `computation` so that later steps bypass the session."""
        if self._is_plain and not computation.tables:
            self._computation = computation
        return shard_gradient(computation, theta, shard, step)

    def has_work(self, session: Session) -> bool:
        """Return whether to call `work` next. Messages that are queued for the worker come first."""
        return self._grant is not None and not session.has_answers

    def work(self, session: Session) -> None:
        """Compute the gradients that the engine has assigned, and count them."""
        grant, self._grant = self._grant, None
        assert grant is not None
        try:
            received = [self._gradient(grant, assignment) for assignment in grant.assignments]
        except (Exception, SystemExit):
            super()._send_work(session, grant)
        else:
            self.add_warnings(user_warnings.take())
            self.count(received, pull=True)

    def _gradient(self, grant: ev.Grant, assignment: ev.Assignment) -> Received:
        store, computation = self.store, self._computation
        assert store is not None
        assert computation is not None
        _, shard, term, step = assignment
        if not self._theta:
            readonly = store.theta.view()
            readonly.flags.writeable = False
            self._theta = store.layout.views(readonly)
        gradient = shard_gradient(computation, self._theta, shard, step)
        flat = np.empty(store.layout.size, store.layout.dtype)
        pack(gradient.arrays, store.layout.views(flat), scale=gradient.samples)
        if not is_finite(flat):
            raise ValueError("the worker session says which value is not finite")
        header = ev.GradientHeader(grant.worker, shard, term, step, grant.version, gradient.samples, gradient.loss)
        return Received(header, store.cut(flat), is_lent=False, rows=None)

    def _send_work(self, session: Session, grant: ev.Grant) -> None:
        is_direct = all(assignment.kind is ev.Kind.GRADIENT for assignment in grant.assignments)
        if self._computation is None or not is_direct:
            super()._send_work(session, grant)
        else:
            self._grant = grant
