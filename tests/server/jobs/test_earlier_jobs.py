"""What a server knows of its earlier jobs, for clients and workers that come back late."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from paramserver.server.engine import events as ev
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.jobs.results import outcome_of, read_parameters
from paramserver.server.partition.worker_session import Session
from paramserver.server.storage.job_records import JobOutcome
from paramserver.snapshots.files import FINISHED_FOLDER
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobFailed
from paramserver.wire.job.states import enum_name
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import decode_server_message, whole
from tests.support.server.serving import ended, job, serving, until

DONE = JobOutcome("done", "all 3 steps are complete", cause="steps")


async def broken(jobs: JobManager, job_id: str) -> JobOutcome:
    """Make a job fail after it has a snapshot."""
    await jobs.queue.submit(job_id, job(steps=10**9))
    controller = jobs.controller
    assert controller is not None
    await until(lambda: controller.engine.version > 3)
    await jobs.persistence.save()
    controller.feed(ev.Broken("a file is gone", "data"))
    return JobOutcome("failed", "a file is gone", "data")


async def told(jobs: JobManager, job_id: str) -> tuple[str, str]:
    """Return the message for a worker that reconnects after its job has ended."""
    session = Session(pb.Join(protocol=PROTOCOL, worker="late", job_id=job_id))
    jobs.join(session)
    message, _ = decode_server_message(whole((await session.next_answer())[0]))
    assert message.ended.job_id == job_id
    return enum_name(pb.JobState, message.ended.status), message.ended.reason


def test_each_job_keeps_its_end_and_its_parameters(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            first = await ended(jobs, "first", job())
            assert first.store is not None
            theta = first.store.theta.copy()
            failed = await broken(jobs, "broken")
            await ended(jobs, "last", job())
            assert await told(jobs, "first") == DONE[:2]
            assert await told(jobs, "broken") == failed[:2]
            status, reason = await told(jobs, "unknown")
            assert (status, reason.split(":")[0]) == ("failed", "it is unknown how job unknown ended")
            controller = await jobs.find("broken")
            assert controller is not None
            assert outcome_of(controller) == failed
            # If the job were started again, it would have a new store.
            await jobs.queue.submit("first", job())
            assert jobs.controller is not None
            assert jobs.controller.job_id == "last"
        (tmp_path / FINISHED_FOLDER / "notes.txt").write_text("not a snapshot")
        async with serving(tmp_path) as jobs:
            assert [jobs.job_list.end_of(job_id) for job_id in ("first", "broken")] == [DONE, failed]
            controller = await jobs.find("first")
            assert controller is not None
            assert (
                b"".join([bytes(piece) async for piece in (await read_parameters(controller)).theta]) == theta.tobytes()
            )
            assert outcome_of(controller) == DONE

    asyncio.run(scenario())


def test_a_missing_result_is_an_error_and_does_not_restart_training(tmp_path: Path) -> None:
    async def scenario(state: Path | None, durability: str) -> None:
        async with serving(state) as jobs:
            await ended(jobs, "first", job(durability=durability))
            await ended(jobs, "last", job())
            for file in tmp_path.glob(f"*/{FINISHED_FOLDER}/*"):
                file.unlink()
            for call in (jobs.find("first"), jobs.queue.submit("first", job(durability=durability))):
                with pytest.raises(JobFailed, match=r"the job is done \(.*\), and the server no longer has its"):
                    await call
            assert jobs.controller is not None
            assert jobs.controller.job_id == "last"

    asyncio.run(scenario(None, "snapshot"))
    asyncio.run(scenario(tmp_path / "a", "none"))
    asyncio.run(scenario(tmp_path / "b", "snapshot"))
