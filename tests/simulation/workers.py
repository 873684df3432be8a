"""The simulated workers. A supervisor restarts those that exit."""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING

import numpy as np

from paramserver.models.loading.access import Access
from paramserver.wire.errors import Busy, ModelError, ParamserverError
from paramserver.wire.tensors.layout import Array
from paramserver.worker.exchange.gradient import Gradient
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.reconnect import work
from paramserver.worker.session import WorkerSession
from tests.simulation.blocking import run_blocking
from tests.simulation.ledger import GradientComputation, header, loss, samples
from tests.simulation.loop import Process
from tests.simulation.program import Program

if TYPE_CHECKING:
    from tests.simulation.user import User
    from tests.simulation.world import World

#: The pause before a worker that has exited by itself is started again.
RESTART_DELAY_S = 0.3


class Workers:
    """All workers of a run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.alive: list[Worker] = []
        self.started: list[Worker] = []

    def start_all(self) -> None:
        """Start the workers of the scenario. If it has none, one comes late."""
        scenario, users = self._world.scenario, self._world.users
        for user in users if scenario.jobs[0].program else [None]:
            has_ranks = user is not None and user.has_ranks
            sites = user.life.job.data.shards if has_ranks else scenario.jobs[0].data.sites or 1
            # The last site comes first, so that the order of arrival is not the order of the shards.
            for index in reversed(range(sites if has_ranks else scenario.workers or 1)):
                self.start_in(0.0 if scenario.workers else 2.0, user, index % sites)

    def start_in(self, seconds: float, user: User | None, site: int) -> None:
        """Start a worker after a delay. The worker of a program also waits until its job has work to do."""

        def start() -> None:
            if user is None or user.needs_workers:
                self.start(user, site)
            else:
                self.start_in(RESTART_DELAY_S, user, site)

        self._world.clock.at(self._world.clock.now + seconds, None, start)

    def start(self, user: User | None, site: int) -> None:
        """Start a worker now; for the arguments see `Worker`."""
        number = len(self.started) + 1
        taken = {worker.name for worker in self.alive}
        free = next(f"w{index}" for index in range(len(taken) + 1) if f"w{index}" not in taken)
        name = free if self._world.scenario.keeps_names and user is None else f"w{number}"
        self.started.append(Worker(self._world, number, name, user, site))
        self.alive.append(self.started[-1])

    def kill(self, worker: Worker) -> None:
        """Kill a worker, and start another after its `restart_delay_s`, unless a second process has its rank."""
        if worker not in self.alive:
            return
        self.alive.remove(worker)
        self._world.tell(f"worker {worker.number} is gone")
        worker.process.kill()
        has_twin = any((other.user, other.site) == (worker.user, worker.site) for other in self.alive)
        if not (worker.has_rank and has_twin):
            self.start_in(worker.restart_delay_s, worker.user, worker.site)


class Worker:
    """One worker process.

    Args:
        user: the user whose program it runs; None for an ordinary worker.
        site: its site or its rank; 0 if the job has neither.
    """

    def __init__(self, world: World, number: int, name: str, user: User | None, site: int) -> None:
        self._world, self.number, self.name, self.user, self.site = world, number, name, user, site
        self.has_rank = user is not None and user.has_ranks
        self.slowdown = 1.0
        #: Whether its next computation raises an error.
        self.fails = False
        self.restart_delay_s = RESTART_DELAY_S
        #: `Oracle.rollbacks` when it got its first step.
        self.earlier_rollbacks = math.inf
        self.process = Process(f"worker {number}", world.clock, self._draw_computing_s)
        world.tell(f"worker {number} starts as {name}, site or rank {site}")
        self.task = self.process.start(self._main())
        self.task.add_done_callback(lambda _: self._exit_in(0.0))

    def _draw_computing_s(self) -> float:
        return self._world.rng.expovariate(1 / self._world.scenario.compute_s)

    def _exit_in(self, seconds: float) -> None:
        self._world.clock.at(self._world.clock.now + seconds, None, lambda: self._world.workers.kill(self))

    async def _main(self) -> None:
        world = self._world
        try:
            if self.user is None:
                await work(lambda: world.addresses, self._session(), 1e9)
            else:
                await run_blocking(Program(world, self, self.user).run)
        except ParamserverError as error:
            world.tell(f"worker {self.number} gives up: {error}")
            is_rank_taken = self.has_rank and isinstance(error, Busy)
            if not (world.scenario.unreliable or is_rank_taken or isinstance(error, _InjectedError)):
                raise

    def _session(self) -> WorkerSession:
        world = self._world
        site = f"site {self.site}" if world.scenario.jobs[0].data.sites else ""
        # The acknowledgements only show the oracle what must be durable.
        identity = WorkerIdentity(self.name, site=site, instance=self.number, acknowledge=True)
        session = WorkerSession(identity, compute=self.compute, access=Access.unrestricted(objects={"site": self.site}))
        session.runner.processes = world.rng.choice((1, 1, 2, 3))
        if world.rng.random() < world.focus.together:
            session.runner.last_step_s = 0.0
        return session

    async def compute(
        self, computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, _out: dict[str, Array]
    ) -> Gradient:
        """Return the gradient of the ledger after some simulated time."""
        world, shape = self._world, computation.shape
        user = world.users[shape.number - 1]
        if shard // computation.job.data.shards_per_site != computation.site:
            world.broken.append(f"a worker of site {computation.site} computes shard {shard}")
        held = shape.flat(theta)
        versions = user.oracle.versions_of(held)
        await asyncio.sleep(self._draw_computing_s() * self.slowdown)
        if self.fails:
            self.fails = False
            world.faults.count("fail worker")
            # A worker that has failed gets no more work from its job.
            self._exit_in(2.0)
            raise _InjectedError("an injected error")
        if shape.flat(theta).tobytes() != held.tobytes():
            world.broken.append("θ changed while a worker was computing")
        count, parts, sums = samples(shard, step), shape.cut(held), []
        for number, (part, version) in enumerate(zip(parts, versions, strict=True)):
            sums.append(header(shape, part, version, shard, step, self.number))
            if self.user is not None:
                user.oracle.pulled[shard, step, self.number, number, version] = part
        arrays = shape.layout.views(np.concatenate(sums) / count)
        if computation.tables:
            # The row of the last gradient stays as it is.
            arrays["rows"] = np.array([[-1.0 / count], [0.0]])
        return Gradient(loss(shape, parts[0], shard, step), arrays, count)


class _InjectedError(ModelError):
    """The error of the fault "fail worker"."""
