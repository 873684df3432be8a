"""Trains a job with the real controller and worker sessions in the test's process, and reads its snapshots."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from pathlib import Path
from typing import Any, Self

from paramserver.models.loading.access import NO_CODE, Access
from paramserver.server.controller.controller import Controller
from paramserver.server.partition.store import Store
from paramserver.snapshots.files import read_snapshot, snapshot_files
from paramserver.snapshots.snapshot import Snapshot
from paramserver.snapshots.table_files import whole_theta
from paramserver.training.in_process import client as in_process
from paramserver.wire.errors import failure
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array, theta_sha256
from paramserver.worker.compute import GradientComputation, shard_gradient
from paramserver.worker.exchange.gradient import Gradient
from paramserver.worker.runner import Compute


async def at_once(
    computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, _out: dict[str, Array]
) -> Gradient:
    """Compute the gradient that the job asks for. Nothing depends on how long it takes."""
    return shard_gradient(computation, theta, shard, step)


class Training(in_process.Training):
    """A job with workers w0, w1, … in this process.

    Args:
        job: the job, its sections, or a snapshot to continue from.
        shares_memory: whether workers put gradients into shared memory instead of messages.
        executor: runs the user's code; the calling thread if left out.
    """

    def __init__(
        self,
        job: Job | dict[str, Any] | Snapshot,
        access: Access = NO_CODE,
        on_message: Callable[[Any], object] = lambda _: None,
        shares_memory: bool = False,
        executor: Executor | None = None,
    ) -> None:
        if not isinstance(job, Snapshot):
            job = Snapshot.first("job", job if isinstance(job, Job) else Job.from_dict(job))
        super().__init__(job, access)
        self.on_message, self._executor = on_message, executor or self._executor
        self._shares_memory = shares_memory

    def _offers_memory(self) -> bool:
        return self._shares_memory or super()._offers_memory()

    @property
    def theta(self) -> dict[str, Array]:
        """A copy of the parameters by name."""
        assert self.controller.store is not None
        return {
            name: view.copy() for name, view in self.controller.store.layout.views(self.controller.store.theta).items()
        }

    def finish(self, *computes: Compute | None) -> Self:
        """Train to the end with one worker per argument: its gradient function, or None for the worker's default.

        Raises:
            Exception: if a worker session fails. A job that fails does not raise; `run.engine` has the reason.
        """
        asyncio.run(self.train(*computes))
        return self

    def start_worker(
        self,
        name: str,
        compute: Compute | None = at_once,
        stream: in_process.LocalStream | None = None,
        shards: tuple[int, ...] = (),
    ) -> asyncio.Task[None]:
        return super().start_worker(name, compute, stream, shards)


def initialise(job: Job, access: Access = NO_CODE) -> tuple[Controller, GradientComputation]:
    """Read the data of a job. Return its run, with the initial parameters, and its gradient computation.

    Raises:
        ParamserverError: if the data or the model are wrong.
    """
    found: list[GradientComputation] = []

    async def stop(
        computation: GradientComputation, _theta: dict[str, Array], _shard: int, _step: int, _out: dict[str, Array]
    ) -> Gradient:
        found.append(computation)
        training.stop()
        return await asyncio.Future()

    training = Training(job, access)
    engine = training.finish(stop).controller.engine
    if not found:
        raise failure(engine.failure, engine.reason)
    return training.controller, found[0]


def hash_parameters(store: Store) -> str:
    """Return the hash of the bits of θ, see `Snapshot.theta_sha256`."""
    return theta_sha256(whole_theta(store.layout, [store.frozen(best=False)]))


def read_snapshots(path: Path) -> list[Snapshot]:
    """Return the undamaged snapshots of a state directory, oldest first, even while a server uses it.

    Raises:
        StateError: if one was written by a newer program.
    """
    return [snapshot for snapshot, _ in map(read_snapshot, snapshot_files(path)) if snapshot is not None]
