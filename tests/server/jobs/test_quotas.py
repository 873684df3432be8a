"""The limits of a key remove no more than they must."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.script_engine.saved_state import RunIdentity, SavedState
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.wire.errors import Busy
from tests.support.server.serving import ended, job, serving


@asynccontextmanager
async def limited(folder: Path) -> AsyncIterator[JobManager]:
    jobs = JobManager(directory := StateDirectory(folder, kept_jobs=1), quota_gb=0.001)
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
            assert [*jobs.directory.results()] == ["a", "b"]
            for job_id in "xyz":
                await jobs.queue.submit(job_id, job())
                await jobs.queue.stop("")
            assert [*jobs.directory.results()] == ["c"]

    asyncio.run(scenario())


def test_the_states_of_earlier_edits_make_room_but_those_of_earlier_loops_do_not(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with limited(tmp_path) as jobs:

            async def save(edit: int, loop: int) -> None:
                run = RunIdentity(
                    key="alice", series="", job_id="a", attempt=edit, loop=loop, identity={"file": str(edit)}
                )
                jobs.quotas.make_room("alice", run)
                await jobs.persistence.loop_states.add(
                    SavedState(run=run, round=1, is_last=False, digest=""), [bytes(450_000)]
                )

            for edit in sorted([*range(6)] * 3):
                await save(edit, 0)
                assert len([*tmp_path.glob("loops/*.safetensors")]) <= 3
            await save(5, 1)
            await save(5, 2)
            with pytest.raises(Busy, match=r"the states of the script's loops take 1\.4 MB"):
                await save(5, 3)

    asyncio.run(scenario())


def test_the_description_of_a_state_counts_for_more_than_its_bytes_on_disk(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with limited(tmp_path) as jobs:
            run = RunIdentity(key="alice", series="", job_id="a", attempt=0, origin={"file": "x" * 20_000})
            await jobs.persistence.loop_states.add(SavedState(run=run, round=1, is_last=True, digest=""), [b""])
            with pytest.raises(Busy, match="the key alice is limited"):
                jobs.quotas.make_room("alice", run)

    asyncio.run(scenario())


def test_the_states_that_a_named_key_saves_for_a_job_of_the_server_key_count(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with limited(tmp_path) as jobs:
            run = RunIdentity(key="admin", series="", job_id="a", attempt=0)
            await jobs.persistence.loop_states.add(
                SavedState(run=run, round=1, is_last=True, digest=""), [bytes(2 * 10**6)]
            )
            with pytest.raises(Busy, match="the key lent is limited"):
                jobs.quotas.make_room("lent", run)

    asyncio.run(scenario())
