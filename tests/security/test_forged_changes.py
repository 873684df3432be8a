"""A snapshot or a log cannot make a server run code by claiming that a client has set the mode."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.server.jobs.durability.continuation import continue_in
from paramserver.server.storage.wal_format import SegmentName, encode, opening
from paramserver.server.storage.wal_reader import records, segments
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import StateError
from tests.support.processes.cluster import Cluster
from tests.support.storage.wal import job, kept, opened

PARTS = ["log", "snapshot", "snapshot without parameters"]
CHANGES = {"mode": "planted.py:Mode"}


def forge(folder: Path, part: str) -> None:
    with opened(folder) as directory:
        snapshot = directory.pop_newest()
        assert snapshot is not None
        if part == "log":
            record, _ = next(records(snapshot.version, segments(folder, directory.snapshots.tag)))
            name = SegmentName(99, directory.snapshots.tag, snapshot.version, bytes(8))
            pieces = [*opening(name, CHANGES, 0), *encode(name.segment_id, record, 0)]
            (folder / str(name)).write_bytes(b"".join(pieces))
        elif part == "snapshot":
            directory.snapshots.save(replace(snapshot, changes=CHANGES))
        else:
            directory.snapshots.begin(Snapshot("other", snapshot.job, changes=CHANGES))


@pytest.mark.parametrize("part", PARTS)
def test_a_run_whose_changes_name_a_mode_is_not_continued(tmp_path: Path, part: str) -> None:
    state, _, _ = kept(tmp_path)
    forge(state, part)
    with pytest.raises(StateError, match="saved with invalid settings: 'mode' cannot change"):
        continue_in(state, job(optimizer__name="sgd"))


@pytest.mark.ci
@pytest.mark.parametrize("part", PARTS)
def test_changes_that_name_a_mode_are_refused_and_run_no_code(cluster: Cluster, part: str) -> None:
    trace = cluster.folder / "trace"
    (cluster.folder / "planted.py").write_text(f"open({str(trace)!r}, 'w').close()", encoding="utf-8")
    state, _, _ = kept(cluster.folder)
    forge(state, part)
    status, said = cluster.run(
        "cli", "serve", "--listen", "127.0.0.1:0", "--state", str(state), "--base", str(cluster.folder)
    )
    assert not trace.exists()
    assert status == 2
    assert "'mode' cannot change while a job runs" in said
    assert "Traceback" not in said
