"""The order, names and records of jobs, also when the disk or a job fails."""

from __future__ import annotations

import asyncio
import errno
import shutil
from pathlib import Path
from typing import Any

import pytest

from paramserver.server.engine import events as ev
from paramserver.server.jobs import job_list, job_queue
from paramserver.server.jobs.followers import Followers
from paramserver.server.jobs.job_list import Caller
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.rpc.status import describe, describe_job, describe_waiting, list_jobs
from paramserver.server.storage.job_records import RECORDS_FILE, JobRecords
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire import limits
from paramserver.wire.errors import Busy, JobError, JobFailed, JobLost, NotAllowed, RequestError, StateError
from paramserver.wire.job.states import enum_name
from paramserver.wire.security.ownership import KeyIdentity
from tests.support.jobs import make_job
from tests.support.server.serving import ended, job, serving, until
from tests.support.storage.disk_faults import Disk

ENDLESS = job(steps=10**9)


def states(jobs: JobManager) -> dict[str, str]:
    """Return the state of each job by its id, with "running" for all phases of the current one."""
    words = {each.job_id: enum_name(pb.JobState, each.state) for each in list_jobs(jobs).jobs}
    return {
        job_id: "running" if word in ("statistics", "initialise", "train") else word for job_id, word in words.items()
    }


@pytest.mark.long
@pytest.mark.parametrize("has_state", [False, True])
def test_jobs_run_in_order_and_a_failed_one_does_not_hold_up_the_next(tmp_path: Path, has_state: bool) -> None:
    async def scenario() -> None:
        async with serving(tmp_path if has_state else None) as jobs:
            await jobs.queue.submit("a", ENDLESS)
            for _ in range(2):
                await jobs.queue.submit("b", make_job(data={"source": "missing.csv"}))
                await jobs.queue.submit("c", job())
            assert [*states(jobs).items()] == [("a", "running"), ("b", "waiting"), ("c", "waiting")]
            assert describe(jobs).waiting_jobs == 2
            assert describe_waiting(jobs, "c").reason.endswith("; 1 other job waits before it")
            await jobs.queue.stop("")
            await until(lambda: states(jobs)["c"] == "done")
            assert [*states(jobs).items()] == [("a", "stopped"), ("b", "failed"), ("c", "done")]
            assert "missing.csv" in list_jobs(jobs).jobs[1].reason

    asyncio.run(scenario())


def test_a_name_leads_to_the_newest_job_of_its_owner(tmp_path: Path) -> None:
    alice, bob = Caller("alice@laptop"), Caller("bob@laptop")

    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            await jobs.queue.submit("first", ENDLESS, alice, "wider")
            with pytest.raises(RequestError, match="'wider' is taken by a job of yours that has not ended"):
                await jobs.queue.submit("second", job(), alice, "wider")
            await jobs.queue.stop("")
            for other in (bob, alice._replace(key=KeyIdentity("another", "member"))):
                with pytest.raises(RequestError, match="'wider' is taken by a job of alice@laptop"):
                    await jobs.queue.submit("second", job(), other, "wider")
            await jobs.queue.submit("second", job(), alice, "wider")
        async with serving(tmp_path) as jobs:
            assert [*map(jobs.job_list.id_of, ("wider-first", "wider"))] == ["first", "second"]

    asyncio.run(scenario())


def test_names_are_unique_and_never_the_id_of_another_job() -> None:
    async def scenario() -> None:
        async with serving(None) as jobs:
            for job_id, name in (("a", ""), ("b", ""), ("c", "a-2"), ("d", "")):
                await jobs.queue.submit(job_id, ENDLESS, name=name)
            names = [each.name for each in list_jobs(jobs).jobs]
            assert names == ["linear_regression", "linear_regression-2", "a-2", "linear_regression-3"]
            assert [*map(jobs.job_list.id_of, names)] == [*"abcd"]
            with pytest.raises(RequestError, match="the name 'a' is taken"):
                await jobs.queue.submit("e", ENDLESS, name="a")
            with pytest.raises(RequestError, match="the id 'a-2' is the name of another job"):
                await jobs.queue.submit("a-2", ENDLESS)
            for job_id in "ab":
                with pytest.raises(RequestError, match=f"another job with the id {job_id} has not ended yet"):
                    await jobs.queue.submit(job_id, job())
            for name in ("two\nlines", "--all", " x", "x" * 101):
                with pytest.raises(RequestError, match="cannot be the name of a job"):
                    await jobs.queue.submit("e", ENDLESS, name=name)
            assert len(states(jobs)) == 4

    asyncio.run(scenario())


def test_a_job_that_could_never_start_is_refused_before_it_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_ROOT_WAITING_JOBS", 1)

    async def scenario() -> None:
        async with serving(None) as jobs:
            await jobs.queue.submit("a", ENDLESS, Caller("alice@laptop"))
            with pytest.raises(JobError, match=r"policy\.py"):
                await jobs.queue.submit("b", make_job(train={"mode": "policy.py:Mine"}))
            await jobs.queue.submit("b", job())
            with pytest.raises(Busy, match="1 jobs of the key admin are waiting, which is the limit"):
                await jobs.queue.submit("c", job())
            assert states(jobs) == {"a": "running", "b": "waiting"}

    asyncio.run(scenario())


def test_a_full_disk_refuses_new_jobs_and_keeps_the_waiting_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = Disk(monkeypatch)
    monkeypatch.setattr(job_queue, "RETRY_INTERVAL_S", 0.01)

    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            await jobs.queue.submit("a", ENDLESS)
            await jobs.queue.submit("b", job())
            await until(lambda: describe(jobs).version > 0)
            disk.is_full = True
            with pytest.raises(StateError, match=r"takes no new job.*No space left"):
                await jobs.queue.submit("c", job())
            with pytest.raises(StateError, match="No space left"):
                await jobs.queue.stop("", job_id="b")
            await jobs.queue.stop("")
            await until(lambda: "No space left" in describe_waiting(jobs, "b").reason)
            assert states(jobs) == {"a": "stopped", "b": "waiting"}
            disk.is_full = False
            await until(lambda: states(jobs)["b"] == "done")
            assert describe_job(await jobs.find("a")).state == pb.JOB_STATE_STOPPED

    asyncio.run(scenario())


@pytest.mark.long
def test_a_crash_after_any_write_neither_loses_a_job_nor_runs_it_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state, copies, write = tmp_path / "state", list[Path](), StateDirectory.write_synced

    def copy_first(partial: Path, pieces: Any) -> str:
        copies.append(Path(shutil.copytree(state, tmp_path / str(len(copies)))))
        return write(partial, pieces)

    async def scenario() -> None:
        async with serving(state) as jobs:
            await jobs.queue.submit("a", ENDLESS)
            for job_id in "bc":
                await jobs.queue.submit(job_id, job(), Caller(key=KeyIdentity(f"key of {job_id}", "admin")))
            await until(lambda: describe(jobs).version > 0)
            await jobs.persistence.until_idle()
            with monkeypatch.context() as patch:
                patch.setattr(StateDirectory, "write_synced", staticmethod(copy_first))
                await jobs.queue.stop("")
                await until(lambda: states(jobs)["c"] == "done")
                await jobs.persistence.until_idle()
        # In the first copy, the stop is not on disk yet.
        assert len(copies) > 8
        for copy in copies[1:]:
            async with serving(copy) as jobs:
                before = states(jobs)
                assert [*before.values()].count("running") <= 1
                assert len(jobs.job_list.waiting) == [*before.values()].count("waiting")
                await until(lambda: states(jobs)["c"] == "done")
                assert [*states(jobs).items()] == [("a", "stopped"), ("b", "done"), ("c", "done")]
                assert [each.key for each in list_jobs(jobs).jobs] == ["admin", "key of b", "key of c"]
                assert describe_job(await jobs.find("b")).version == 3

    asyncio.run(scenario())


def test_a_waiting_job_whose_file_is_damaged_fails_and_the_next_one_starts(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            await jobs.queue.submit("a", ENDLESS)
            await jobs.queue.submit("b", job())
            (file,) = tmp_path.glob("waiting-*")
            file.write_bytes(file.read_bytes().replace(b"3", b"4"))
            await jobs.queue.submit("c", job())
            await jobs.queue.stop("")
            await until(lambda: states(jobs)["c"] == "done")
            with pytest.raises(JobFailed, match=rf"has failed \(the job could not start: {file} is damaged"):
                await jobs.find("b")

    asyncio.run(scenario())


def test_an_extended_job_that_is_stopped_in_the_queue_is_not_reported_as_done(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            await ended(jobs, "a", job())
            await jobs.queue.submit("b", ENDLESS)
            assert describe_job(await jobs.find("a")).state == pb.JOB_STATE_DONE
            for steps in (5, 7):
                assert await jobs.queue.resume("a", job(steps), Caller("bob@laptop", KeyIdentity("bob", "admin")))
            assert (states(jobs), describe_waiting(jobs, "a").key) == ({"b": "running", "a": "waiting"}, "admin")
            await jobs.queue.stop("", job_id="a")
            assert describe_job(await jobs.find("a")).state == pb.JOB_STATE_STOPPED
            assert await jobs.queue.resume("a", job(7))
            await jobs.queue.stop("")
            await until(lambda: states(jobs)["a"] == "done")
            assert describe(jobs).version == 7

    asyncio.run(scenario())


def test_a_job_that_has_just_ended_continues_at_the_end_of_the_queue(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            await jobs.queue.submit("a", ENDLESS)
            await jobs.queue.submit("b", ENDLESS)
            await until(lambda: describe(jobs).version > 0)
            # A client that reads the result delays the next job.
            with jobs.readers.pulling():
                await jobs.queue.stop("")
                resuming = asyncio.create_task(jobs.queue.resume("a", ENDLESS))
                await asyncio.sleep(0)
            assert await resuming
            assert [*states(jobs).items()] == [("b", "running"), ("a", "waiting")]

    asyncio.run(scenario())


def test_the_list_forgets_only_old_jobs_without_a_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_list, "MAX_FINISHED", 2)

    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            for job_id in "abcwxyz":
                await ended(jobs, job_id, job(durability="snapshot" if job_id in "abc" else "none"))
            assert [*states(jobs)] == [*"abcxyz"]
            with pytest.raises(JobLost, match="does not know job w"):
                await jobs.find("w")

    asyncio.run(scenario())


def test_a_damaged_job_list_stops_the_server_and_results_are_readable_without_the_list(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            for job_id in "ab":
                await ended(jobs, job_id, job())
        (tmp_path / RECORDS_FILE).write_text("[{")
        directory = StateDirectory(tmp_path)
        with pytest.raises(StateError, match=r"jobs\.json is damaged\. Restore it .* or delete it"):
            JobManager(directory)
        directory.close()
        (tmp_path / RECORDS_FILE).unlink()
        async with serving(tmp_path) as jobs:
            assert states(jobs) == {"a": "done", "b": "done"}
            assert describe_job(await jobs.find("a")).version == 3

    asyncio.run(scenario())


def test_many_cancelled_jobs_push_neither_a_result_nor_the_next_job_out_of_the_list(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_list, "MAX_FINISHED", 2)

    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            await ended(jobs, "a", job())
            await jobs.queue.submit("b", ENDLESS)
            await jobs.queue.submit("c", job())
            for job_id in "wxyz":
                await jobs.queue.submit(job_id, job())
                await jobs.queue.stop("", job_id=job_id)
            await jobs.queue.stop("")
            await until(lambda: states(jobs).get("c") == "done")
            assert [*states(jobs)] == [*"abyzc"]

    asyncio.run(scenario())


@pytest.mark.long
def test_a_new_job_never_gets_the_result_of_an_earlier_one_with_its_id(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            for job_id in "abcd":
                await ended(jobs, job_id, job())
            with pytest.raises(RequestError, match="would replace its result"):
                await jobs.queue.submit("c", job(5))
            # The file of `a` stays, as if somebody had put it back after `delete`.
            jobs.job_list.remove("a")
            await ended(jobs, "a", job(5, durability="none"))
            await ended(jobs, "after a", job())
            with pytest.raises(JobFailed, match="no longer has its parameters"):
                await jobs.find("a")

    asyncio.run(scenario())


def test_the_queue_checks_the_owner_of_an_id_that_was_free_when_the_request_arrived() -> None:
    async def scenario() -> None:
        async with serving(None) as jobs:
            await jobs.queue.submit("nightly", ENDLESS, Caller(key=KeyIdentity("alice", "member")))
            for request in (jobs.queue.submit, jobs.queue.resume):
                with pytest.raises(NotAllowed, match="belongs to the key alice"):
                    await request("nightly", ENDLESS, Caller(key=KeyIdentity("bob", "member")))

    asyncio.run(scenario())


def test_the_server_of_a_single_run_takes_no_other_job() -> None:
    async def scenario() -> None:
        async with serving(None) as jobs:
            jobs.queue.is_for_one_job = True
            for _ in range(2):
                await jobs.queue.submit("first", ENDLESS)
            with pytest.raises(RequestError, match="belongs to a single run, and takes no other job"):
                await jobs.queue.submit("second", ENDLESS)
            assert states(jobs) == {"first": "running"}

    asyncio.run(scenario())


@pytest.mark.parametrize(("owner", "step"), [(JobManager, "new_controller"), (Followers, "prepare")])
@pytest.mark.parametrize("error", [MemoryError(), OverflowError()])
def test_a_job_that_cannot_start_for_an_unexpected_reason_fails_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: type, step: str, error: Exception
) -> None:
    usual = getattr(owner, step)

    def fail_for_b(*arguments: Any) -> Any:
        if any(getattr(each, "job_id", "") == "b" for each in arguments):
            raise error
        return usual(*arguments)

    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            for job_id, each in {"a": ENDLESS, "b": job(), "c": job()}.items():
                await jobs.queue.submit(job_id, each)
            await jobs.queue.stop("")
            await until(lambda: states(jobs)["c"] == "done")
            assert list_jobs(jobs).jobs[1].reason == f"the job could not start: {error!r}"

    monkeypatch.setattr(owner, step, fail_for_b)
    asyncio.run(scenario())


def test_a_temporary_error_delays_the_next_job_and_does_not_end_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_queue, "RETRY_INTERVAL_S", 0.01)

    def fail(_path: Path) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            await jobs.queue.submit("a", ENDLESS)
            await jobs.queue.submit("b", job())
            with monkeypatch.context() as patch:
                patch.setattr(Path, "read_bytes", fail)
                await jobs.queue.stop("")
                await until(lambda: bool(jobs.queue.obstacle))
            await until(lambda: states(jobs)["b"] == "done")

    asyncio.run(scenario())


def test_a_failure_during_a_submission_is_saved_and_the_submitted_job_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_snapshots = JobRecords.write_snapshots

    async def scenario() -> None:
        async with serving(tmp_path) as jobs:
            loop = asyncio.get_running_loop()

            async def fail() -> None:
                assert jobs.controller is not None
                jobs.controller.feed(ev.Broken("told to"))

            def write_and_fail(*arguments: Any) -> tuple[str, ...]:
                checksums = write_snapshots(*arguments)
                asyncio.run_coroutine_threadsafe(fail(), loop).result()
                return checksums

            await jobs.queue.submit("a", ENDLESS)
            monkeypatch.setattr(JobRecords, "write_snapshots", write_and_fail)
            await jobs.queue.submit("b", job())
            failure = JobRecords(jobs.directory).read()[0].failure
            assert failure is not None
            assert failure.reason == "told to"
            await until(lambda: states(jobs) == {"a": "failed", "b": "done"})

    asyncio.run(scenario())
