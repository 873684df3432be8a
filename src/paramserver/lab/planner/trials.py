"""Trains a job for a moment, to see how fast it learns: in this process, with workers, or on a running server."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from paramserver.client.connection.client import ENDED, Client, Point, Update, new_job_id
from paramserver.lab.planner.recipes import with_changes
from paramserver.lab.simulation import SimulatedWorker, simulate
from paramserver.launch.local.cluster import LocalCluster
from paramserver.models.loading.access import Access
from paramserver.models.loading.file_versions import with_versions
from paramserver.system.temporary import TemporaryFolder
from paramserver.training.in_process.client import InProcessClient
from paramserver.wire.errors import Busy, JobFailed, NotReady, ParamserverError, RequestError, failure
from paramserver.wire.job.schema import Job

#: Share of the steps whose time does not count: the first ones compile code and touch memory for the first time.
WARM_UP = 0.2
#: A trial has at least this number of steps.
FEW_STEPS = 3
#: A trial with workers may take this much longer than planned to finish `FEW_STEPS`, as on a slow network.
LONGEST_S = 60.0


@dataclass(frozen=True, slots=True)
class Trial:
    """The beginning of a training."""

    points: Sequence[Point]
    #: Seconds spent outside the steps: starting the processes, reading the data and shutting down.
    start_s: float
    #: Steps of the whole training; 0 if not known.
    total_steps: int = 0
    #: Whether the training has ended by itself.
    is_over: bool = False
    #: Share of the time in which this process had a core; 1 if not known.
    running: float = 1.0
    #: Number of parameters, and their bytes; 0 if not known.
    parameters: int = 0
    size: int = 0

    @property
    def losses(self) -> list[float]:
        """The loss of each step."""
        return [point.loss for point in self.points]

    @property
    def step_s(self) -> float:
        """Seconds per step, excluding the warm-up steps."""
        first, last = self.points[int(len(self.points) * WARM_UP)], self.points[-1]
        if first is last:
            return last.seconds / last.step
        return (last.seconds - first.seconds) / (last.step - first.step)


def in_this_process(job: Job, seconds: float, is_enough: Callable[[list[Point]], bool] = lambda _: False) -> Trial:
    """Train in this process for some seconds, or until `is_enough`.

    Raises:
        ParamserverError: if the job fails.
    """
    began, points, clocks = time.monotonic(), list[Point](), list[tuple[float, float]]()
    with InProcessClient(job, Access.unrestricted(job.folder)) as client:
        for update in client.watch():
            points += update.points
            if points:
                clocks.append((time.process_time(), time.monotonic()))
            if update.state == "train" and (_is_long(points, seconds) or is_enough(points)):
                client.stop("the trial is over")
        status = update.status
        if status.state == "failed":
            raise failure(status.failure, status.reason)
        theta = client.pull()[0].values()
    return Trial(
        points,
        time.monotonic() - began - points[-1].seconds,
        status.total_steps,
        status.state == "done",
        _running(clocks),
        sum(values.size for values in theta),
        sum(values.nbytes for values in theta),
    )


def _is_long(points: Sequence[Point], seconds: float) -> bool:
    return len(points) >= FEW_STEPS and points[-1].seconds >= seconds


def _running(clocks: Sequence[tuple[float, float]]) -> float:
    """Return CPU time as a share of wall-clock time, given readings of (CPU time, wall-clock time)."""
    (first_cpu, first), (last_cpu, last) = clocks[0], clocks[-1]
    return min(1.0, (last_cpu - first_cpu) / (last - first)) if last > first else 1.0


def with_workers(job: Job, workers: int, seconds: float, transport: str = "auto") -> Trial:
    """Train with worker processes for some seconds.

    Raises:
        JobFailed: if the job fails.
    """
    began = time.monotonic()
    limited = with_changes(job, {"stop.max_seconds": seconds + LONGEST_S, "server.durability": "none"})
    points, _, _ = run_locally(limited, workers, transport, job.folder, lambda points: _is_long(points, seconds))
    if not points:
        raise JobFailed(f"{workers} workers finished no step in {seconds + LONGEST_S:.3g} s")
    return Trial(points, time.monotonic() - began - points[-1].seconds)


def run_locally(
    job: Job,
    workers: int,
    transport: str = "auto",
    base: Path | None = None,
    is_enough: Callable[[list[Point]], bool] = lambda _: False,
) -> tuple[list[Point], int, int]:
    """Run a job on local processes, to its end or until `is_enough`.

    Returns its history, and the tensor bytes that the server received and sent.

    Raises:
        JobFailed: if the job fails.
    """
    with TemporaryFolder() as folder:
        state = folder / "state" if job.server.durability != "none" else None
        with (
            LocalCluster(
                workers, folder, base or folder, state, transport=transport, servers=job.server.partitions
            ) as cluster,
            Client(cluster.address, timeout_s=60.0) as client,
        ):
            cluster.wait_for_workers(client)
            points: list[Point] = []
            client.submit(job)
            for update in client.watch(cluster.check):
                points += update.points
                if is_enough(points):
                    break
            if update.status.state == "failed":
                raise JobFailed(update.status.reason)
    return points, update.status.bytes_received, update.status.bytes_sent


def workers_of(server: str, shards: int) -> list[int]:
    """Check that a server can start a job with this number of shards now, and return each worker's processes.

    Raises:
        Busy: if the server runs a job.
        NotReady: if it has no workers.
        RequestError: if there are fewer shards than workers.
        Unreachable: if it does not answer.
    """
    with Client(server) as client:
        status = client.status()
    if status.job_id and status.state not in ENDED:
        owner = f" of {status.submitted_by}" if status.submitted_by else ""
        raise Busy(f"the server at {server} runs job {status.name}{owner}: repeat this when the job has ended")
    workers = len(status.workers)
    if not workers:
        raise NotReady(f"the server at {server} has no workers: start some with `paramserver work --server {server}`")
    if shards < workers:
        raise RequestError(
            f"data.shards = {shards}, but the server at {server} has {workers} workers, and each needs a shard: set "
            f"data.shards = {workers} or more"
        )
    return [worker.processes for worker in status.workers]


def on_server(job: Job, workers: int, seconds: float, server: str) -> Trial:
    """Train on a running server for some seconds, with all of its `workers`.

    Raises:
        Busy: if another job has started in the meantime.
        ParamserverError: if the job fails.
    """
    # The limit ends the job if this process dies.
    limited = with_changes(job, {"stop.max_seconds": seconds + LONGEST_S, "server.durability": "none"})
    job_id, points = new_job_id(), list[Point]()
    with Client(server) as client:
        # `stop` must not end the job of another client if this one is refused.
        client.follow(job_id)
        try:
            client.submit(with_versions(limited, Access.unrestricted(job.folder)), job_id)
            # The server may have waited for the clients of its last job.
            began = time.monotonic()
            for update in client.watch():
                if update.state == "waiting":
                    raise Busy(f"the server at {server} is busy ({update.status.reason}): repeat this when it is free")
                points += update.points
                if _is_long(points, seconds):
                    break
        finally:
            with suppress(ParamserverError):
                client.stop("the trial is over")
    if update.state == "failed":
        raise failure(update.status.failure, update.status.reason)
    if not points:
        raise JobFailed(f"the {workers} workers of the server finished no step in {seconds + LONGEST_S:.3g} s")
    return Trial(points, time.monotonic() - began - points[-1].seconds)


def simulated(
    job: Job, workers: Sequence[SimulatedWorker], seconds: float, is_enough: Callable[[list[Point]], bool]
) -> list[float]:
    """Train in virtual time until `is_enough`, for at most `seconds` of real time. Return the losses.

    Raises:
        ParamserverError: if the job fails.
    """
    began, points = time.monotonic(), list[Point]()

    def is_over(update: Update) -> bool:
        points.extend(update.points)
        return time.monotonic() > began + seconds or is_enough(points)

    simulate(with_changes(job, {"data.test": ""}), workers=workers, progress=is_over, base=job.folder)
    return [point.loss for point in points]
