"""A simulated program. It takes the place of the user's loop and its thread, beside the real `ProgramSession`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from random import Random
from typing import Any

import numpy as np

from paramserver.pull_push.arrays import first_parameters, write_gradient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.layout import Array
from paramserver.worker.program_session import Ask, Event, PullRows, Push, Request, Step
from tests.simulation.ledger import GradientComputation
from tests.simulation.oracle import Violation


class LedgerProgram:
    """Pushes the gradients of the ledger, and makes every kind of request that `ps.connect` makes.

    Args:
        compute: the gradient function that the other simulated workers use too.
        on_give_back: called before a step is given back, which the server may then assign again.
        on_end: called when the stream reports the end of the job.
    """

    def __init__(
        self,
        computation: GradientComputation,
        compute: Any,
        rank: int | None,
        rng: Random,
        on_give_back: Callable[[pb.Assignment], None],
        on_end: Callable[[], None],
    ) -> None:
        self._computation, self._compute, self._rank, self._rng = computation, compute, rank, rng
        self._on_give_back, self._on_end = on_give_back, on_end
        #: The remaining requests about the current step.
        self._requests: AsyncIterator[Request]
        #: The (shard, step) of each acknowledgement and refusal since the current step began.
        self._outcomes: set[tuple[int, int]] = set()

    def init(self) -> dict[str, Array]:
        """Return the first θ."""
        shape = self._computation.shape
        theta = shape.layout.views(np.concatenate(shape.first()))
        dense, rows = first_parameters(theta, self._computation.tables, "float64")
        return dense | rows

    def on_event(self, event: Event) -> None:
        match event:
            case Step():
                if self._rank not in (None, event.assignment.shard):
                    raise Violation(f"rank {self._rank} gets a step of rank {event.assignment.shard}")
                self._requests = self._take_step(event)
                self._outcomes.clear()
            case pb.Acknowledged() | pb.Refusal():
                self._outcomes.add((event.shard, event.step))
            case pb.JobEnded():
                self._on_end()

    async def next_request(self, _step: Step) -> Request:
        return await anext(self._requests)

    async def _take_step(self, step: Step) -> AsyncIterator[Request]:
        shard, number = step.assignment.shard, step.assignment.step
        if not step.is_in_round and self._rng.random() < 0.1:
            self._on_give_back(step.assignment)
            yield Ask.NEXT_STEP
            return
        if not step.is_in_round and (shard + number) % 2:
            yield Ask.THETA
        if self._computation.tables:
            for _ in range(self._rng.randrange(3)):
                yield PullRows({"rows": np.unique(self._computation.keys(shard, number)["rows"])})
        yield await self._push(step)
        if step.job.server.durability == "log" or self._rng.random() < 0.3:
            yield Ask.OUTCOME
            if (shard, number) not in self._outcomes:
                raise Violation(f"the program never learns whether step {number} of shard {shard} counts")
        yield Ask.NEXT_STEP

    async def _push(self, step: Step) -> Push:
        computation, shard, number = self._computation, step.assignment.shard, step.assignment.step
        loop = asyncio.get_running_loop()
        began = loop.time()
        computed = await self._compute(computation, step.theta, shard, number, {})
        arrays = dict(computed.arrays)
        if computation.tables:
            arrays["rows"] = computation.keys(shard, number)["rows"], arrays["rows"]
        gradient = arrays if computation.shape.has_data(shard, number) else None
        copied, wanted = write_gradient(gradient, computed.samples, computed.loss, step.buffer, computation.tables, {})
        return Push(copied, wanted, step.version, loop.time() - began)
