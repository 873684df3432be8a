"""The limits of a key remove no more than they must."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.storage.state_directory import StateDirectory
from tests.support.server.serving import ended, job, serving


@asynccontextmanager
async def limited(folder: Path) -> AsyncIterator[JobManager]:
    jobs = JobManager(directory := StateDirectory(folder), quota_gb=0.001, kept_jobs=1)
    try:
        yield jobs
    finally:
        await jobs.close()
        directory.close()


def test_neither_a_start_with_a_lower_limit_nor_jobs_without_a_step_remove_the_last_result(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            for job_id in "abc":
                await ended(jobs, job_id, job())
        async with limited(tmp_path) as jobs:
            assert jobs.directory is not None
            assert [*jobs.directory.results.by_job()] == ["a", "b"]
            for job_id in "xyz":
                await jobs.queue.submit(job_id, job())
                await jobs.queue.stop("")
            assert [*jobs.directory.results.by_job()] == ["c"]

    asyncio.run(scenario())
