"""Computes the gradients that one answer of the server assigns, adds them where that is allowed, and pushes them."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import TypeVar

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.sum_tree import sum_tree
from paramserver.worker import user_warnings
from paramserver.worker.compute import GradientComputation
from paramserver.worker.exchange.embedding_rows import Wanted
from paramserver.worker.exchange.exchange import Exchange
from paramserver.worker.exchange.sent import SentPushes
from paramserver.worker.exchange.servers import Servers, gather_all
from paramserver.worker.exchange.sums import Sum, Summation
from paramserver.worker.runner import Compute, Runner

T = TypeVar("T")

#: Larger vectors are added in threads: heartbeats continue meanwhile, and every process's core takes a share.
ADDED_IN_THREADS_BYTES = 1 << 23


class Turn:
    """A worker's work on one version of θ, until it asks for the next."""

    def __init__(self, runner: Runner, compute: Compute, computation: GradientComputation, work: pb.Work) -> None:
        self._runner, self._compute, self._computation, self._work = runner, compute, computation, work
        #: Seconds in the user's code and in additions. The server counts the rest of the turn as transfer.
        self.computing_s = 0.0

    async def timed(self, calls: Sequence[Awaitable[T]]) -> list[T]:
        """Run calls that compute at the same time, and return their results."""
        began = self._runner.clock()
        results = await gather_all(calls)
        self.computing_s += self._runner.clock() - began
        return results

    async def push_gradients(self, exchange: Exchange, assignments: Sequence[pb.Assignment], sent: SentPushes) -> None:
        """Compute these gradients and push them. The last push asks for the next work."""
        if len(assignments) == 1 and not (exchange.tables or self._runner.has_children):
            # Fast path for the most common case: building the lists would cost a tenth of a short round.
            [assignment], buffer, began = assignments, exchange.buffer(), self._runner.clock()
            theta, out = exchange.theta, buffer.views
            gradient = await self._compute(self._computation, theta, assignment.shard, assignment.step, out)
            self.computing_s += self._runner.clock() - began
            await send_warnings(exchange.servers)
            sent.add(total := await exchange.prepare(assignment, self._work.version, gradient, buffer, {}))
            del gradient
            await exchange.push(total, self._work.in_step, self.computing_s)
        else:
            await self._push_several(exchange, assignments, sent)

    async def _push_several(self, exchange: Exchange, assignments: Sequence[pb.Assignment], sent: SentPushes) -> None:
        runner, shards = self._runner, [assignment.shard for assignment in assignments]
        summation = None
        if self._work.sums and len(shards) > 1:
            tree = sum_tree(self._computation.job.data.shards)
            summation = Summation(tree, shards, lambda left, right: self._add(exchange, left, right))
        # Gradients of short steps are not worth a message each.
        is_one_message = len(shards) > 1 and runner.has_short_steps and exchange.fit_one_message(assignments)
        ready: list[Sum] = []
        for start in range(0, len(shards), runner.processes):
            if summation and exchange.adds_directly and (left := summation.take_left_of(shards[start])):
                computed = [await self._added_to(left, exchange, assignments[start])]
            else:
                computed = await self._gradients(exchange, assignments[start : start + runner.processes])
            for gradient in computed:
                if (total := gradient if summation is None else await summation.take(gradient)) is not None:
                    ready.append(total)
            is_last = start + runner.processes >= len(shards)
            if is_one_message and not is_last:
                continue
            for total in ready:
                sent.add(total)
            if is_one_message and len(ready) > 1:
                await exchange.push_together(ready, self.computing_s)
                return
            for total in ready:
                asks = is_last and total is ready[-1]
                await exchange.push(total, self._work.in_step, self.computing_s if asks else None)
            ready.clear()

    async def _gradients(self, exchange: Exchange, assignments: Sequence[pb.Assignment]) -> list[Sum]:
        """Compute one gradient on each process, and write them to buffers."""
        computation, count = self._computation, len(assignments)
        self._runner.place([assignment.shard for assignment in assignments])
        buffers = [exchange.buffer() for _ in assignments]
        inputs: list[tuple[dict[str, Array], dict[str, Wanted]]] = [(exchange.theta, {})] * count
        if exchange.tables:
            keys = await self.timed([self._runner.in_thread(computation.keys, a.shard, a.step) for a in assignments])
            inputs = [await exchange.with_rows(*each) for each in zip(assignments, keys, strict=True)]
        each = list(zip(assignments, buffers, inputs, strict=True))
        gradients = await self.timed(
            [self._compute(computation, theta, a.shard, a.step, buffer.views) for a, buffer, (theta, _) in each]
        )
        await send_warnings(exchange.servers)
        return [
            await exchange.prepare(assignment, self._work.version, gradient, buffer, wanted)
            for gradient, (assignment, buffer, (_, wanted)) in zip(gradients, each, strict=True)
        ]

    async def _added_to(self, left: Sum, exchange: Exchange, assignment: pb.Assignment) -> Sum:
        """Compute a gradient without a buffer, and add it to the left half of its subtree."""
        shard, step, version = assignment.shard, assignment.step, self._work.version
        [gradient] = await self.timed([self._compute(self._computation, exchange.theta, shard, step, {})])
        await send_warnings(exchange.servers)
        [total] = await self.timed([self._runner.in_thread(exchange.add_directly, left, assignment, version, gradient)])
        return total

    async def _add(self, exchange: Exchange, left: Sum, right: Sum) -> Sum:
        if left.buffer.flat.nbytes < ADDED_IN_THREADS_BYTES:
            began = self._runner.clock()
            exchange.add(left, right, slice(0, left.buffer.flat.size))
            self.computing_s += self._runner.clock() - began
        else:
            places = exchange.ranges(self._runner.processes)
            await self.timed([self._runner.in_thread(exchange.add, left, right, place) for place in places])
        return exchange.joined(left, right)


async def send_warnings(servers: Servers) -> None:
    """Forward warnings from the user's code. Call this before sending anything that may end the job."""
    if notes := user_warnings.pop_new():
        await servers.send(pb.TrainRequest(heartbeat=pb.Heartbeat(notes=notes)))
