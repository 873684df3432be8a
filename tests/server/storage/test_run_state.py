"""Replacing the state of a run's servers leaves the old state or the new one, whenever the process is killed."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from paramserver.server.storage.run_state import repair_state, replace_state
from paramserver.snapshots.files import newest_snapshots
from paramserver.snapshots.repartition import repartition
from paramserver.snapshots.snapshot import theta_of
from paramserver.wire.tensors.layout import theta_sha256
from tests.support.jobs import make_job
from tests.support.server.in_process import Training, at_once


def test_a_kill_at_any_rename_leaves_one_whole_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    snapshot = Training(make_job(train={"steps": 3})).finish(at_once).controller.snapshot()
    state, rename, killed = tmp_path / "run/state", Path.rename, list[Path]()
    state.mkdir(parents=True)
    replace_state(state, [snapshot])

    def rename_and_copy(path: Path, target: Path) -> None:
        rename(path, target)
        killed.append(shutil.copytree(state.parent, tmp_path / f"killed-{len(killed)}"))

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", rename_and_copy)
        replace_state(state, repartition([snapshot], 3))
    counts = []
    for run in killed:
        repair_state(run / "state")
        assert [entry.name for entry in run.iterdir()] == ["state"]
        snapshots = newest_snapshots(run / "state")
        assert theta_sha256(theta_of(snapshots, best=False)) == snapshot.theta_sha256
        counts.append(len(snapshots))
    assert counts == [1] * (len(killed) - 1) + [3]
