"""A job that was stopped or made longer ends as an undisturbed run does."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.server.controller.controller import Controller
from paramserver.server.jobs.durability.continuation import check_can_continue, continue_in, continued_snapshot
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.server.storage.wal_format import SegmentName, commit_record, opening
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import RequestError, StateError
from paramserver.wire.job.methods import load_nothing
from paramserver.wire.job.schema import Job
from tests.support.jobs import make_job
from tests.support.server.in_process import at_once, read_snapshots
from tests.support.server.several_servers import Servers
from tests.support.server.single_process import DEADLINE_S
from tests.support.storage.continuation import JOBS, Sections, beginning, job_of, outcome, trained

STEPS = 12


@pytest.mark.long
@pytest.mark.parametrize("name", JOBS)
def test_a_job_that_is_extended_at_any_step_ends_like_an_undisturbed_one(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A private job that was done draws a new secret. Nothing else may differ.
    monkeypatch.setattr("paramserver.server.jobs.durability.continuation.new_secret", lambda job: beginning(job).secret)
    job = job_of(name, STEPS)
    expected = outcome(trained(beginning(job)))
    for steps in range(1, STEPS):
        shorter = trained(beginning(job_of(name, steps)))
        assert outcome(trained(continued_snapshot(shorter, job))) == expected, steps


@pytest.mark.long
@pytest.mark.parametrize("name", JOBS)
def test_a_job_that_is_stopped_at_any_step_ends_like_an_undisturbed_one(name: str) -> None:
    job = job_of(name, STEPS)
    expected = outcome(trained(beginning(job)))
    for version in range(STEPS + 1):
        again = continued_snapshot(trained(beginning(job), stop_at=version), job)
        assert continued_snapshot(again, job) is again
        assert outcome(trained(again)) == expected, version


@pytest.mark.parametrize("name", ["early stopping", "small gradient", "flat loss"])
def test_a_job_that_has_ended_by_itself_stays_done(name: str) -> None:
    done = trained(beginning(job_of(name, STEPS)))
    assert done.version < STEPS
    state = continued_snapshot(done, job_of(name, 100)).engine
    assert state is not None
    assert (state.phase, state.version, state.total_steps) == ("done", done.version, 100)


def test_a_shorter_job_is_refused_with_both_lengths() -> None:
    with pytest.raises(RequestError, match=r"train\.steps is 4, not 5"):
        check_can_continue(job_of("adam", 5), job_of("adam", 4))
    with pytest.raises(RequestError, match=r"train\.steps = 4 is shorter than train\.steps = 5"):
        continued_snapshot(trained(beginning(job_of("adam", 5))), job_of("adam", 4))


def test_a_switched_policy_is_kept_when_the_job_is_extended() -> None:
    done = trained(beginning(job_of("adam", 3)))
    switched = replace(done, changes={"backup_workers": 1})
    run = Controller(continued_snapshot(switched, job_of("adam", 6)), {}, time.monotonic, 0, load_nothing)
    assert (run.job.train.backup_workers, run.job.train.steps, run.engine.total_steps) == (1, 6, 6)


def test_a_key_of_another_mode_may_differ() -> None:
    job, other = make_job(), make_job(train={"staleness": 50})
    assert continued_snapshot(beginning(job), other).job == other


def saved(path: Path, *snapshots: Snapshot) -> str:
    directory = StateDirectory(path)
    for snapshot in snapshots:
        directory.snapshots.save(snapshot)
    directory.close()
    return directory.snapshots.tag


def files(path: Path) -> dict[str, tuple[int, int]]:
    return {file.name: (file.stat().st_ino, file.stat().st_mtime_ns) for file in path.iterdir()}


def test_a_directory_is_written_only_if_something_changes(tmp_path: Path) -> None:
    job = job_of("adam", 3)
    continue_in(tmp_path / "missing", job)
    continue_in(tmp_path, job)
    assert not files(tmp_path)
    saved(tmp_path, beginning(job), trained(beginning(job)))
    before = files(tmp_path)
    continue_in(tmp_path, job)
    with pytest.raises(RequestError, match="shorter"):
        continue_in(tmp_path, job_of("adam", 2))
    assert files(tmp_path) == before


def test_a_directory_in_use_is_refused(tmp_path: Path) -> None:
    directory = StateDirectory(tmp_path)
    directory.snapshots.save(beginning(job_of("adam", 3)))
    with pytest.raises(StateError, match="another server uses it"):
        continue_in(tmp_path, job_of("adam", 4))
    directory.close()


@pytest.mark.parametrize("deletions", [0, 1])
def test_a_call_that_was_killed_can_be_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, deletions: int
) -> None:
    job, longer = job_of("lbfgs", 2), job_of("lbfgs", STEPS)
    saved(tmp_path, beginning(job), trained(beginning(job)))
    unlink, left = Path.unlink, iter(range(deletions))

    def killing(file: Path, missing_ok: bool = False) -> None:
        if file.suffix == ".safetensors" and next(left, None) is None:
            raise KeyboardInterrupt
        unlink(file, missing_ok)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "unlink", killing)
        with pytest.raises(KeyboardInterrupt):
            continue_in(tmp_path, longer)
    continue_in(tmp_path, longer)
    older, newer = read_snapshots(tmp_path)
    assert older.job == longer
    assert outcome(trained(newer)) == outcome(trained(beginning(longer)))


def test_no_file_names_the_code_of_the_old_job_afterwards(tmp_path: Path) -> None:
    old, new = (make_job(train={"steps": n, "mode": f"{file}.py:Mode"}) for n, file in ((3, "old"), (4, "new")))
    tag = saved(tmp_path, replace(beginning(old), changes={"max_delay": 2}))
    name = SegmentName(1, tag, 0, bytes(8))
    log = tmp_path / str(name)
    content = b"".join([*opening(name, {"max_delay": 2}, 0), commit_record(name.segment_id, 0)])
    log.write_bytes(content)
    continue_in(tmp_path, new)
    assert not [file for file in tmp_path.iterdir() if b"old.py" in file.read_bytes()]
    assert log.read_bytes() == content


def on_two_servers(monkeypatch: pytest.MonkeyPatch, job: Job, folder: Path) -> list[Snapshot]:
    """Train or continue a job, and return the last snapshot of each server."""

    async def run() -> None:
        servers = Servers(2, folder)
        monkeypatch.setattr("paramserver.server.jobs.followers.RemotePartition", servers.link)
        try:
            async with asyncio.timeout(DEADLINE_S):
                await servers.train(job, {"a": at_once}, {})
                await servers.coordinator.persistence.until_idle()
        finally:
            await servers.close()

    asyncio.run(run())
    return [read_snapshots(folder / name)[-1] for name in "01"]


def vectors(*parts: Snapshot) -> tuple[bytes, bytes]:
    """Return θ and the best θ."""
    found = [part.parameters for part in parts if part.parameters is not None]
    return b"".join(p.theta.tobytes() for p in found), b"".join(p.best.theta.tobytes() for p in found if p.best)


@pytest.mark.parametrize(
    ("name", "more"),
    [
        ("validation", {}),
        ("lbfgs", {"data": {"batch_size": 0}}),
        ("adam", {"optimizer": {"name": "adam", "schedule": "cosine"}}),
    ],
)
def test_several_servers_continue_as_one_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, more: Sections
) -> None:
    job, longer = (job_of(name, steps, server={"servers": 2}, **more) for steps in (2, 3))
    before, _ = on_two_servers(monkeypatch, job, tmp_path)
    continue_in(tmp_path / "0", longer)
    found = on_two_servers(monkeypatch, longer, tmp_path)
    alone = trained(continued_snapshot(trained(beginning(job_of(name, 2, **more))), job_of(name, 3, **more)))
    assert vectors(*found) == vectors(alone)
    # The first steps were not trained again.
    assert before.history is not None
    assert found[0].history is not None
    assert found[0].history["seconds"][:2].tolist() == before.history["seconds"].tolist()


def test_a_job_with_a_log_continues(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server = {"servers": 2, "durability": "log"}
    job, longer = (make_job(train={"steps": steps, "mode": "async"}, server=server) for steps in (4, 6))
    before, _ = on_two_servers(monkeypatch, job, tmp_path)
    (tmp_path / "0").rename(tmp_path / "server-0")
    # Without the last snapshot, the gradients come from the log.
    max((tmp_path / "server-0").glob("*.safetensors")).write_bytes(b"")
    continue_in(tmp_path, longer)
    (tmp_path / "server-0").rename(tmp_path / "0")
    last, _ = on_two_servers(monkeypatch, longer, tmp_path)
    assert (last.version, last.current_job.train.steps) == (6 * job.data.shards, 6)
    assert before.history is not None
    assert last.history is not None
    assert last.history["seconds"][:4].tolist() == pytest.approx(before.history["seconds"].tolist(), abs=1e-9)
