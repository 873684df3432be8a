"""When the result of a launched program is replaced."""

from __future__ import annotations

import errno
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

import paramserver as ps
from paramserver.models.files.saved_files import write_theta
from paramserver.training.directory.program_versions import ProgramVersion, delete_untrained_versions


def with_result(run: Path, updates: int, status: str = "done", warnings: object = ()) -> ProgramVersion:
    version = ProgramVersion(run, f"{updates:012}")
    version.state.mkdir(parents=True)
    theta = {"w": np.full(3, float(updates))}
    write_theta(version.prepare_result(), theta)
    version.finish_result(theta, (), {"status": status, "version": updates, "warnings": warnings})
    return version


def test_a_disk_with_room_for_one_file_replaces_neither(tmp_path: Path) -> None:
    with_result(tmp_path, 1).make_latest()
    before = {file: file.read_bytes() for file in tmp_path.glob("*theta*")}
    second = with_result(tmp_path, 2)
    with patch("os.fsync", side_effect=[None, OSError(errno.ENOSPC, "full")]), pytest.raises(ps.RequestError):
        second.make_latest()
    assert {file: file.read_bytes() for file in tmp_path.glob("*theta*")} == before


@pytest.mark.parametrize(
    ("old", "new", "updates", "stays"),
    [
        ("done", "done", 60, False),
        ("done", "interrupted", 60, True),
        ("stopped", "interrupted", 6, True),
        ("stopped", "interrupted", 60, False),
        ("interrupted", "failed", 60, True),
        ("failed", "failed", 60, False),
    ],
)
def test_which_theta_replaces_a_result(tmp_path: Path, old: str, new: str, updates: int, stays: bool) -> None:
    assert with_result(tmp_path, 50, old).prefers_result_to(new, updates) == stays


@pytest.mark.parametrize(
    ("topic", "text", "has_diverged"), [("diverged", "it blew up", True), ("stalled", "the run diverged", False)]
)
def test_a_divergence_is_recognised_by_its_topic(tmp_path: Path, topic: str, text: str, has_diverged: bool) -> None:
    version = with_result(tmp_path, 1, warnings=[{"topic": topic, "text": text}])
    assert version.has_diverged == has_diverged
    assert version.warnings == [(topic, text)]


@pytest.mark.parametrize("warnings", [7, "text", [None], [{}], [{"topic": [], "text": 7}], [{"topic": "new"}]])
def test_a_damaged_warning_has_no_topic(tmp_path: Path, warnings: object) -> None:
    (warning,) = with_result(tmp_path, 1, warnings=warnings).warnings
    assert warning.topic is None
    assert isinstance(warning.text, str)


def test_only_versions_that_never_trained_are_deleted(tmp_path: Path) -> None:
    statuses = ["done", "failed", "interrupted", "stopped"] * 5
    trained = [with_result(tmp_path, number, status) for number, status in enumerate(statuses, 1)]
    untrained, current = ProgramVersion(tmp_path, "a" * 12), ProgramVersion(tmp_path, "b" * 12)
    for version in (untrained, current):
        version.state.mkdir(parents=True)
    delete_untrained_versions(current)
    assert all(version.theta_file.exists() and version.state.exists() for version in trained)
    assert (untrained.folder.exists(), current.folder.exists()) == (False, True)
