"""Several servers roll back to the newest version that all their logs reach, and never below a durable one."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.server.controller.controller import Controller
from paramserver.server.engine.events import Apply, GradientHeader
from paramserver.server.jobs.durability.recovery import newest_common_version, replay_record
from paramserver.server.partition.store import Store
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.server.storage.wal import WriteAheadLog
from paramserver.server.storage.wal_format import (
    Record,
    SegmentName,
    commit_record,
    encode,
    frames,
    opening,
    read_record,
)
from paramserver.server.storage.wal_reader import reach, records
from paramserver.snapshots.parameters import Frozen
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import StateError
from paramserver.wire.job.methods import BUILT_IN, load_nothing
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Phase
from paramserver.wire.tensors.layout import Layout
from paramserver.wire.tensors.partitions import divide
from tests.support.storage.state_directory import JOB, snapshot
from tests.support.storage.wal import job, opened


@pytest.mark.parametrize(
    ("reaches", "version"),
    [
        # Snapshots alone.
        ([[(7, 7), (4, 4)], [(7, 7), (4, 4)]], 7),
        ([[(7, 7), (4, 4)], [(4, 4)]], 4),
        ([[(7, 7)], [(4, 4)]], None),
        # Logs that end at different versions.
        ([[(4, 9)], [(4, 7)], [(4, 8)]], 7),
        # Each server starts from a different snapshot.
        ([[(6, 9)], [(4, 7)]], 7),
        # One server's newest snapshot is beyond the other's log, so it uses the previous snapshot.
        ([[(8, 9), (4, 9)], [(4, 6)]], 6),
        # The log does not reach the newer snapshot.
        ([[(8, 9), (4, 5)], [(4, 7)]], 5),
        ([[(8, 9)], [(4, 7)]], None),
        ([[(4, 4)], []], None),
    ],
)
def test_servers_roll_back_to_the_newest_version_that_all_can_reach(
    reaches: list[list[tuple[int, int]]], version: int | None
) -> None:
    assert newest_common_version(reaches) == version


def record(version: int, squares: float | None = None) -> Record:
    values = memoryview(np.array([version], np.float32).tobytes())
    return Record(version, version, 0.5, GradientHeader("w", 0, 1, version - 1, version - 1, 1, 1.0), [values], squares)


def segment(folder: Path, serial: int, base: int, last: int, safe: int) -> tuple[SegmentName, Path]:
    """Write a segment with the gradients after `base` up to `last`, marked as durable up to `safe`."""
    name = SegmentName(serial, "0123abcd", base, bytes([serial] * 8))
    pieces = [*opening(name, {}, base)]
    for version in range(base + 1, last + 1):
        pieces += encode(name.segment_id, record(version), base)
    file = folder / str(name)
    file.write_bytes(b"".join([*pieces, commit_record(name.segment_id, safe)]))
    return name, file


def versions(found: Any) -> list[int]:
    return [record.version for record, _ in found]


def test_a_rollback_discards_records_that_other_servers_lack(tmp_path: Path) -> None:
    first = segment(tmp_path, 1, base=0, last=9, safe=9)
    assert versions(records(0, [first])) == list(range(1, 10))
    assert versions(records(0, [first], until=6)) == list(range(1, 7))
    # The other servers only had version 6, so the next segment continues from there.
    second = segment(tmp_path, 2, base=6, last=8, safe=7)
    found = list(records(0, [first, second]))
    assert versions(found) == list(range(1, 9))
    # A second rollback also discards the first two records of the previous segment.
    third = segment(tmp_path, 3, base=6, last=6, safe=6)
    assert versions(records(0, [first, second, third])) == list(range(1, 7))


def test_a_missing_durable_record_is_an_error(tmp_path: Path) -> None:
    name, file = segment(tmp_path, 1, base=0, last=5, safe=7)
    with pytest.raises(StateError, match=r"up to version 7 of θ were acknowledged.*only up to version 5"):
        list(records(0, [(name, file)]))


def test_a_log_gap_is_an_error_only_for_the_newest_snapshot(tmp_path: Path) -> None:
    before, after = segment(tmp_path, 1, base=0, last=3, safe=3), segment(tmp_path, 2, base=8, last=9, safe=9)
    assert reach(8, [before, after]) == 9
    assert reach(0, [before, after], is_newest=False) == 3
    with pytest.raises(StateError, match="acknowledged"):
        reach(0, [before, after])


@pytest.mark.parametrize("squares", [None, 1e-300, 0.1])
def test_the_squared_norm_over_all_servers_is_part_of_a_record(squares: float | None) -> None:
    (frame,) = frames(BytesIO(b"".join(encode(b"8 bytes.", record(1, squares), 0))), b"8 bytes.")
    assert read_record(frame).squares == squares


def test_an_update_is_replayed_with_its_recorded_norm() -> None:
    clipped = job(optimizer__name="sgd", optimizer__clip_norm=1.0, train__dtype="float64")
    clipped = Job.from_dict(clipped.model_dump() | {"server": {"servers": 2}})
    part, gradient = divide(Layout([("w", (4,))], "float64"), 2)[0], np.array([3.0, 4.0])
    header = GradientHeader("w", 0, 1, 0, 0, 1, 1.0)

    def store() -> Store:
        made = Store(clipped, BUILT_IN, part, [np.zeros(2)], 8)
        made.hold_vector(0, gradient.copy())
        return made

    # The other server's part of the gradient has the square 144: the norm is 13.
    before = store()
    before.measure([header])
    assert before.incoming.held[0, 1].blocks[0].tolist() == [3.0, 4.0]
    before.apply(1, 1, [header], global_squared_norm=169.0)
    run = Controller(Snapshot("job", clipped), {}, lambda: 0.0, 0, load=load_nothing)
    run.engine.phase, run.engine.total_steps = "train", 8
    run.partition.store = again = Store(clipped, BUILT_IN, part, [np.zeros(2)], 8)
    replay_record(run, Record(1, 1, 0.0, header, [gradient.data], 169.0), {})
    assert again.theta.tobytes() == before.theta.tobytes()
    np.testing.assert_allclose(before.theta, -0.1 * gradient / 13.0)


def test_a_version_is_durable_when_it_is_on_all_disks(tmp_path: Path) -> None:
    async def scenario() -> None:
        directory = StateDirectory(tmp_path / "state")
        run = Controller(Snapshot("job", job()), {}, lambda: 0.0, 0, load=load_nothing)
        run.engine.phase = Phase.TRAIN
        log = WriteAheadLog(run, directory, others=2)
        wanted: list[bool] = []
        log.request_snapshot = lambda: wanted.append(True)
        await log.until_written()
        store = Store(run.job, BUILT_IN, Layout([("w", (1,))], "float32"), [np.zeros(1, np.float32)], 8)
        for version in (1, 2):
            store.hold_vector(0, np.ones(1, np.float32))
            log.append(Apply(version, version, (record(version).header,)), 0.0, store)
        await log.until_written()
        assert log.durable == 0
        log.on_follower_progress(1, 2, "")
        assert log.durable == 0
        log.on_follower_progress(2, 1, "")
        assert log.durable == 1
        waiting = asyncio.ensure_future(log.until_durable())
        await asyncio.sleep(0)
        assert not waiting.done()
        log.on_follower_progress(2, 2, "")
        await waiting
        assert not wanted
        # One server that cannot write delays all of them.
        log.on_follower_progress(1, 2, "the log cannot be written: full")
        assert wanted
        log.append(Apply(3, 3, (record(3).header,)), 0.0, store)
        with pytest.raises(StateError, match="version 3 of θ is not safe: the log cannot be written: full"):
            await log.until_durable()
        await log.close()
        directory.close()

    asyncio.run(scenario())


def kept(directory: StateDirectory) -> list[int]:
    return [found.version for found in directory.restorable.ranges()]


def test_the_snapshot_that_leads_to_the_common_version_is_kept(tmp_path: Path) -> None:
    directory = StateDirectory(tmp_path / "state")
    for version in (4, 6):
        directory.snapshots.save(snapshot(version))
    # All servers rolled back to version 9 through their logs.
    directory.snapshots.save(snapshot(12), common=9)
    assert kept(directory) == [12, 6, 4]
    directory.snapshots.confirm()
    assert kept(directory) == [12, 6]
    # While the coordinator cannot write, the follower's attempts do not pile up.
    for version in (13, 14, 15):
        directory.snapshots.save(snapshot(version), common=12)
        assert kept(directory) == [version, 12, 6]
    directory.snapshots.confirm()
    assert kept(directory) == [15, 12]
    directory.close()


def test_a_follower_returns_to_the_snapshot_with_the_best_theta_of_its_coordinator(tmp_path: Path) -> None:
    directory, saved = StateDirectory(tmp_path / "state"), snapshot(6)
    for best in (3, 6):
        parameters = replace(saved.parameters, best=Frozen(best, saved.parameters.theta, {}))
        directory.snapshots.save(replace(saved, parameters=parameters), common=6)
    for wanted, restored in ((2, 6), (6, 6), (3, 3)):
        directory.restorable.return_to_best(6, wanted)
        assert directory.restorable.newest(6).parameters.best.version == restored
    directory.close()


def test_snapshots_that_some_servers_lack_are_removed(tmp_path: Path) -> None:
    directory = StateDirectory(tmp_path / "state")
    for version in (4, 6):
        directory.snapshots.save(snapshot(version), common=4)
    directory.snapshots.continue_from(Snapshot("j", JOB), 5)
    assert kept(directory) == [4]
    directory.snapshots.continue_from(Snapshot("j", JOB), None)
    assert kept(directory) == []
    directory.close()
    with opened(tmp_path / "state") as again:
        newest = again.pop_newest()
        assert newest is not None
        assert newest.engine is None
