"""A computing process imports the same modules as its worker, and reports its reading."""

from __future__ import annotations

import sys
from multiprocessing import Pipe
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.models.loading.import_path import add_folder
from paramserver.wire.job.schema import Job
from paramserver.wire.progress import ReadProgress, observing, reading
from paramserver.worker.processes import pool


def test_the_folders_of_loaded_code_are_not_passed_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The process would treat them like PYTHONPATH, and prefer a module beside the data to one beside the model.
    before = sys.path.copy()
    add_folder(tmp_path)
    worker_end, child_end = Pipe()
    monkeypatch.setattr(pool, "Pipe", lambda: (worker_end, MagicMock()))
    monkeypatch.setattr(pool, "start_module", MagicMock())
    with worker_end, child_end:
        pool.ComputingProcess(0)
        assert child_end.recv() == before


def load() -> tuple[Any, Any]:
    with reading(100) as report:
        report(40)
    return np.arange(16.0).reshape(8, 2), np.ones(8)


@pytest.mark.long
def test_the_worker_observes_the_reading_of_its_processes() -> None:
    job = Job.from_dict({"task": {"use": "linear_regression"}, "data": {"source": f"{__name__}:load", "shards": 1}})
    runner = pool.ProcessRunner(1)
    seen: list[ReadProgress] = []
    try:
        with observing(seen.append):
            stats, _ = runner.begin_job(job, Access.unrestricted()).shard_stats(0)
    finally:
        runner.children[0].stop()
    assert stats.rows == 8
    assert ReadProgress(40, 100) in seen
