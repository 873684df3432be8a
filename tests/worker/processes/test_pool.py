"""A computing process imports the same modules as its worker."""

from __future__ import annotations

import sys
from multiprocessing import Pipe
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from paramserver.models.loading.import_path import add_folder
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
