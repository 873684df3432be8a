"""A user's loop over the real `Connection`, `StepSource` and `ProgramSession`, and what its user may expect."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from paramserver.models.loading.access import Access
from paramserver.pull_push.arrays import first_parameters
from paramserver.pull_push.calls import Calls
from paramserver.pull_push.connect import _identity
from paramserver.pull_push.connection import Connection
from paramserver.pull_push.session_thread import RANK_IN_USE_HEARTBEATS
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobFailed, NotReady, RolledBack
from paramserver.wire.job.states import enum_name
from paramserver.wire.tensors.layout import Array
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.program_session import Ask, Event, ProgramSession, Request, Step
from paramserver.worker.reconnect import work
from tests.simulation.blocking import wait
from tests.simulation.ledger import GradientComputation
from tests.simulation.oracle import Oracle, Violation

if TYPE_CHECKING:
    from tests.simulation.user import User
    from tests.simulation.workers import Worker
    from tests.simulation.world import World


class Program:
    """One call of `ps.connect`, and a loop that pushes the gradients of the ledger.

    It checks that:
        - a reported result is durable;
        - a rollback is reported if a confirmed push is missing from the result, and never without a new rollback;
        - with `repeat=False`, no step is repeated or skipped.
    """

    def __init__(self, world: World, worker: Worker, user: User) -> None:
        self._world, self._worker, self._user = world, worker, user
        self._oracle, self._may_repeat = user.oracle, user.life.may_repeat
        self._rank = worker.site if user.has_ranks else None
        self._computation = GradientComputation(user.life.job, Access.unrestricted(objects={"site": 0}))
        #: The (shard, step) of each push that has returned before the end of the job.
        self._pushes: list[tuple[int, int]] = []
        self._warnings: list[str] = []
        self._reported_rollbacks = 0

    def run(self) -> None:
        """Connect, and loop until the job has ended. Call this through `run_blocking`."""
        world, worker, user, shape = self._world, self._worker, self._user, self._oracle.shape
        job = user.life.job
        first = shape.layout.views(np.concatenate(shape.first()))
        dense, rows = first_parameters(first, self._computation.tables, "float64")
        identity = _identity(user.job_id, job, self._rank, self._may_repeat, dense | rows)
        identity = replace(identity, name=worker.name, instance=worker.number)
        session: Any = _SessionTask(world, identity, dense | rows, self._on_warning)
        calls = _ObservedCalls(world, self._oracle)
        try:
            with Connection(calls, session, user.name, user.job_id, job, self._rank, self._may_repeat) as server:
                for step in server.steps():
                    self._take_step(server, step)
                self._check_result(server)
        except RolledBack as error:
            self._on_warning(str(error))
        except (JobFailed, NotReady) as error:
            world.tell(f"{worker.process.name}: {error}")
            if any(words in str(error) for words in ("is waiting for its turn", "has continued since")):
                # The user has continued the job just before this worker could read its result.
                return
            if "no longer has its parameters" in str(error) and world.faults.has_hidden_files(calls.read_at):
                # Readers of an earlier job get an error while its file is missing. The user reads it again later.
                return
            # A job that was stopped before its first update may have no θ.
            if self._oracle.survives and self._oracle.promised_version and not user.may_fail(str(error)):
                raise

    def _take_step(self, server: Connection, number: int) -> None:
        rng, computation, shape = self._world.rng, self._computation, self._oracle.shape
        shard = server.rank
        assert shard is not None
        step = number // shape.shards if self._rank is None and computation.job.train.mode != "sync" else number
        if self._rank not in (None, shard):
            raise Violation(f"rank {self._rank} gets a step of rank {shard}")
        if not self._may_repeat and self._pushes and step != self._pushes[-1][1] + 1:
            raise Violation(f"with repeat=False, step {step} follows step {self._pushes[-1][1]}")
        # While the program loads its batch, its θ becomes old.
        wait(asyncio.sleep(rng.choice((0, self._world.scenario.compute_s))))
        theta, keys = server.pull(), computation.keys(shard, step)
        for _ in range(rng.randrange(3) if computation.tables else 0):
            server.pull(rows=keys)
        computed = wait(self._worker.compute(computation, theta, shard, step, {}))
        gradient = {name: (keys[name], each) if name in keys else each for name, each in computed.arrays.items()}
        server.push(gradient if shape.has_data(shard, step) else None, computed.samples, computed.loss)
        if not server.reason:
            self._pushes.append((shard, step))

    def _on_warning(self, message: str) -> None:
        self._world.tell(f"{self._worker.process.name}: {message}")
        self._warnings.append(message)
        if "has gone back" in message and self._oracle.survives:
            self._reported_rollbacks += 1
            if self._reported_rollbacks > self._oracle.rollbacks - self._worker.earlier_rollbacks:
                raise Violation(f"a rollback is reported, but there was no new one: {message}")

    def _check_result(self, server: Connection) -> None:
        shape = self._oracle.shape
        count = shape.views(shape.cut(shape.flat(server.pull()))[0])["count"]
        # Unless `push` waits for its answer, the last push of a shard may come after the end.
        last = dict(self._pushes) if self._may_repeat else {}
        lost = [each for each in self._pushes if shape.has_data(*each) and not count[each] and each not in last.items()]
        is_told = self._may_repeat and any(
            words in warning for warning in self._warnings for words in ("has gone back", "not count", "not confirmed")
        )
        # With backup workers, it is normal that a round closes without a push.
        if lost and not is_told and self._oracle.survives and not self._oracle.most_backups:
            raise Violation(f"with repeat={self._may_repeat}, the pushes {lost} are lost without a report")


class _ObservedCalls(Calls):
    """The real calls. They ask for the clocks of all shards, to show the oracle which result was reported as saved."""

    def __init__(self, world: World, oracle: Oracle) -> None:
        super().__init__(world.addresses, math.inf)
        self._world, self._oracle = world, oracle
        #: When the last read of θ began.
        self.read_at = math.inf

    def read(self, job: str, selection: pb.Selection) -> tuple[dict[str, Array], int]:
        self.read_at = self._world.clock.now
        return super().read(job, selection)

    def poll(self, job_id: str, shards: Iterable[int] = ()) -> pb.PollProgramResponse | None:
        asked_at, all_shards = self._world.clock.now, range(self._oracle.shape.shards)
        reply = super().poll(job_id, all_shards)
        if reply is not None and reply.state in (pb.JOB_STATE_DONE, pb.JOB_STATE_STOPPED) and reply.clocks:
            clocks = tuple(reply.clocks[shard] for shard in all_shards)
            self._oracle.program_ended(enum_name(pb.JobState, reply.state), clocks, asked_at)
            self._world.promised(f"a program hears that the result of {job_id} is saved")
            for shard in {*all_shards} - {*shards}:
                del reply.clocks[shard]
        return reply


class _SessionTask:
    """Imitates `SessionThread` with a task in the simulated event loop."""

    def __init__(
        self, world: World, identity: WorkerIdentity, init: dict[str, Array], on_warning: Callable[[str], None]
    ) -> None:
        self._world, self.identity, self.on_warning = world, identity, on_warning
        self._events: asyncio.Queue[Event | Exception] = asyncio.Queue()
        self._requests: asyncio.Queue[tuple[Step, Request]] = asyncio.Queue()
        self._session = ProgramSession(identity, init, self)
        self._task = asyncio.create_task(self._work())

    async def _work(self) -> None:
        try:
            # With so few workers, the interval of heartbeats is one second.
            await work(lambda: self._world.addresses, self._session, math.inf, RANK_IN_USE_HEARTBEATS)
        except Exception as error:
            self._events.put_nowait(error)

    def on_event(self, event: Event) -> None:
        if isinstance(event, Step):
            event.arrived_at = self._world.clock.now
        self._events.put_nowait(event)

    async def next_request(self, step: Step) -> Request:
        while True:
            requested_step, request = await self._requests.get()
            if requested_step is step:
                return request

    @property
    def is_waiting(self) -> bool:
        return self._session.joined and self._events.empty()

    def next_event(self, timeout_s: float) -> Event | None:
        event = wait(self._next_event(timeout_s))
        if isinstance(event, Exception):
            self._events.put_nowait(event)
            raise event
        return event

    async def _next_event(self, timeout_s: float) -> Event | Exception | None:
        with suppress(TimeoutError):
            # Without a margin, rounding could keep the clock just before the caller's deadline.
            async with asyncio.timeout(timeout_s + 1e-6):
                return await self._events.get()
        return None

    def request(self, step: Step, request: Request) -> None:
        if request in (Ask.NEXT_STEP, Ask.GIVE_BACK):
            self._world.allow_again(step.assignment)
        self._requests.put_nowait((step, request))

    def close(self, _reason: str = "") -> None:
        self._task.cancel()
        wait(asyncio.wait([self._task]))
