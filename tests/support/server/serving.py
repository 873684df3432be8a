"""A server with one worker that trains one job after another."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from paramserver.models.loading.access import Access
from paramserver.server.controller.controller import Controller
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.wire.job.schema import Job
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.session import WorkerSession
from tests.support.jobs import make_job
from tests.support.server.several_servers import LocalStream
from tests.support.server.single_process import DEADLINE_S


def job(steps: int = 3, durability: str = "snapshot") -> Job:
    return make_job(data={"shards": 1}, train={"steps": steps}, server={"durability": durability})


@asynccontextmanager
async def serving(state: Path | None) -> AsyncIterator[JobManager]:
    """A server with one worker."""
    directory = None if state is None else StateDirectory(state)
    jobs = JobManager(directory)
    working = asyncio.create_task(
        WorkerSession(WorkerIdentity("w"), access=Access.unrestricted()).follow(LocalStream(jobs, "in process", False))
    )
    yield jobs
    working.cancel()
    await asyncio.gather(working, return_exceptions=True)
    await jobs.close()
    if directory is not None:
        directory.close()


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while not condition():
            await asyncio.sleep(0.001)


async def ended(jobs: JobManager, job_id: str, wanted: Job) -> Controller:
    await jobs.queue.submit(job_id, wanted)
    controller = jobs.controller
    assert controller is not None
    await until(lambda: controller.engine.ended)
    return controller
