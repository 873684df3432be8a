"""Which modified files the warning of a launched program names."""

from __future__ import annotations

import itertools
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from paramserver.training.directory import modified_files
from paramserver.training.directory.modified_files import modified_since


def create(folder: Path, names: str) -> None:
    for name in names.split():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()


def test_runs_logs_environments_and_hidden_folders_are_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(modified_files, "SEARCH_TIMEOUT_S", 60)
    project = tmp_path / "project"
    create(project, "old.csv new.csv deep/er/x.npy ../scratch/rows.csv runs/a/x named/job.json named/lock logs/x")
    create(project, "slurm-7.out a.log env/pyvenv.cfg .git/index __pycache__/a.pyc")
    os.utime(project / "old.csv", (5, 5))
    (project / "data").symlink_to(tmp_path / "scratch")
    (project / "deep/cycle").symlink_to(project)
    (project / "broken").symlink_to("nowhere")
    assert modified_since(project, 10) == ["new.csv", "data/rows.csv", "deep/er/x.npy"]


def test_the_search_ends_after_a_second(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create(tmp_path, " ".join(map(str, range(50))))
    monkeypatch.setattr(modified_files, "time", SimpleNamespace(monotonic=itertools.count(0, 0.1).__next__))
    assert 0 < len(modified_since(tmp_path, 0)) <= 10
