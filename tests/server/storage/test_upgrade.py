"""Another version of the program reads an existing state directory, or refuses it and leaves it unchanged."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.job.schema import Job
from tests.support.storage.state_directory import JOB, refused_untouched, snapshot
from tests.support.storage.wal import kept, logs, opened

to_json = Job.to_json


def with_a_new_key(of: Job) -> str:
    """Write a job as a later version with one more key would."""
    tables = json.loads(to_json(of))
    tables.setdefault("server", {})["a_new_key"] = 0
    return json.dumps(tables)


def test_acknowledged_gradients_survive_an_upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder, _, safe = kept(tmp_path)
    before = {file.name for file in logs(folder)}
    monkeypatch.setattr(Job, "to_json", with_a_new_key)

    async def start() -> int:
        directory = StateDirectory(folder)
        jobs = JobManager(directory)
        assert jobs.controller is not None
        assert before <= {file.name for file in logs(folder)}
        version = jobs.controller.engine.version
        await jobs.close()
        directory.close()
        return version

    assert asyncio.run(start()) >= safe > 0


def test_a_job_of_a_later_version_is_refused_and_left_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(6))
        monkeypatch.setattr(Job, "to_json", with_a_new_key)
        directory.snapshots.save(snapshot(7))
    monkeypatch.undo()
    refused_untouched(tmp_path, r"(?s)cannot read its job: .*a_new_key.*start the version that wrote it")


def test_a_job_that_is_resubmitted_under_the_same_id_starts_from_scratch(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.begin(Snapshot("j", JOB))
        first = directory.snapshots.tag
        directory.snapshots.save(snapshot(7))
        assert directory.snapshots.tag == first
        directory.snapshots.begin(Snapshot("j", JOB))
        assert directory.snapshots.tag != first
        assert list(directory.restorable.ranges()) == []
