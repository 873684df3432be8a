"""The write-ahead log restores acknowledged gradients bit for bit after any crash, or an error says why not."""

from __future__ import annotations

import asyncio
import os
import threading
import tracemalloc
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

import paramserver.server.storage.wal as log_module
from paramserver.server.engine.events import Apply, GradientHeader
from paramserver.server.partition.store import Store
from paramserver.server.partition.worker_session import Session
from paramserver.server.storage.job_folder import JobFolder
from paramserver.server.storage.wal import WriteAheadLog
from paramserver.server.storage.wal_format import Record, SegmentName, encode, frames, read_record
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import StateError
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.framing import decode_server_message
from paramserver.worker.exchange.gradient import Gradient
from paramserver.worker.identity import WorkerIdentity
from tests.support.server.in_process import at_once
from tests.support.server.single_process import DEADLINE_S, slower
from tests.support.storage.wal import (
    SHARDS,
    STEPS,
    Crashing,
    Logged,
    job,
    kept,
    logs,
    recovered,
    state_of,
)


@pytest.fixture(autouse=True)
def stay_close_to_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """A training that takes milliseconds would be over before the disk has answered once."""
    monkeypatch.setattr(log_module, "MAX_LAG_VERSIONS", 1)


def recovered_or_refused(folder: Path) -> Snapshot | str:
    """Return the state that a server would resume from, or the reason why it would not start."""
    try:
        return recovered(folder)
    except StateError as error:
        return str(error)


@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"train__mode": "ssp", "train__staleness": 1},
        {"train__staleness_scaling": True, "optimizer__clip_norm": 0.5, "train__dtype": "float64"},
        {"train__local_steps": 2, "optimizer__schedule": "cosine"},
    ],
    ids=["adam", "ssp", "scaled", "local"],
)
def test_a_crash_at_any_moment_loses_no_durable_gradient(tmp_path: Path, changes: dict[str, Any]) -> None:
    training = Crashing(tmp_path / "state", job(**changes), snapshot_at=7)
    training.finish(at_once, slower(3))
    assert training.controller.engine.version == SHARDS * STEPS
    replayed = 0
    for folder, safe in training.crashes:
        found = recovered(folder)
        assert found.version >= safe
        if found.parameters is not None:
            assert state_of(found) == training.states[found.version]
        replayed += found.version not in (0, 7, SHARDS * STEPS)
    assert replayed > STEPS


@pytest.mark.long
def test_gradients_with_denominators_are_replayed_to_the_same_bits(tmp_path: Path) -> None:
    async def counted(computation: Any, theta: Any, shard: int, step: int, out: Any) -> Gradient:
        return replace(await at_once(computation, theta, shard, step, out), denominator=0.7 + shard + step / 3)

    training = Crashing(tmp_path / "state", job(), snapshot_at=7)
    training.finish(counted, counted)
    found = [each for folder, _ in training.crashes if (each := recovered(folder)).parameters is not None]
    assert sum(each.version not in (0, 7, SHARDS * STEPS) for each in found) > STEPS
    for each in found:
        assert state_of(each) == training.states[each.version]


def test_the_history_and_the_end_of_a_job_are_restored_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_module, "MAX_LAG_VERSIONS", 0)
    training = Crashing(tmp_path / "state", job()).finish(at_once)
    folder = next(copy for copy, safe in training.crashes if safe == SHARDS * STEPS - 1)
    found = recovered(folder)
    assert found.engine is not None
    assert found.engine.finished_steps >= STEPS - 1
    assert found.history is not None
    assert found.history["step"].tolist() == list(range(1, found.engine.finished_steps + 1))
    points = training.controller.history.after(0)[: found.engine.finished_steps]
    assert found.history["seconds"].tolist() == [point.seconds for point in points]


@pytest.fixture
def fast(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip syncing, because the directory is opened thousands of times."""
    monkeypatch.setattr("os.fsync", lambda _: None)


@pytest.mark.long
@pytest.mark.usefixtures("fast")
def test_a_flipped_bit_anywhere_is_an_error_or_has_no_effect(tmp_path: Path) -> None:
    folder, states, safe = kept(tmp_path)
    outcomes = set()
    for file in logs(folder):
        whole = file.read_bytes()
        # Headers, records and notes: every region, but not every byte, since each costs a millisecond.
        for position in [*range(0, len(whole) - 200, 7), *range(max(0, len(whole) - 200), len(whole), 2)]:
            broken = bytearray(whole)
            broken[position] ^= 1 << position % 8
            file.write_bytes(broken)
            found = recovered_or_refused(folder)
            if isinstance(found, str):
                assert "acknowledged" in found
                assert str(file) in found
                outcomes.add("refused")
            else:
                assert found.version >= safe, (file, position)
                assert state_of(found) == states[found.version]
                outcomes.add("harmless")
        file.write_bytes(whole)
    assert outcomes == {"refused", "harmless"}


@pytest.mark.long
@pytest.mark.usefixtures("fast")
def test_a_log_truncated_anywhere_keeps_what_it_marks_as_durable(tmp_path: Path) -> None:
    folder, states, _ = kept(tmp_path)
    file = logs(folder)[-1]
    whole = file.read_bytes()
    name = SegmentName.parse(file.name)
    assert name is not None
    versions = set()
    for length in range(0, len(whole), 5):
        file.write_bytes(whole[:length])
        promised = max((frame.durable for frame in frames(BytesIO(whole[:length]), name.segment_id)), default=0)
        found = recovered(folder)
        assert found.version >= promised
        assert state_of(found) == states[found.version]
        versions.add(found.version)
    assert len(versions) > 3


def test_unsynced_frames_may_reach_the_disk_in_any_order(tmp_path: Path) -> None:
    """Power fails while a group is being synced, and only its later frame reaches the disk."""
    folder, states, _ = kept(tmp_path)
    file = logs(folder)[-1]
    name = SegmentName.parse(file.name)
    assert name is not None
    last = recovered(folder).version
    whole = file.read_bytes()
    *_, template = (read_record(frame) for frame in frames(BytesIO(whole), name.segment_id) if frame.head[:1] == b"[")
    lost, arrived = (
        b"".join(encode(name.segment_id, template._replace(version=last + n), durable=last)) for n in (1, 2)
    )
    file.write_bytes(whole + bytes(len(lost)) + arrived)
    found = recovered(folder)
    assert found.version == last
    assert state_of(found) == states[last]
    # The same bytes, but now the previous group was already marked as durable.
    arrived = b"".join(encode(name.segment_id, template._replace(version=last + 2), durable=last + 1))
    file.write_bytes(whole + bytes(len(lost)) + arrived)
    with pytest.raises(StateError, match=f"up to version {last + 1} of θ were acknowledged.*only up to version {last}"):
        recovered(folder)


def test_a_damaged_snapshot_loses_no_logged_gradient(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    folder, states, safe = kept(tmp_path)
    newest = max(folder.glob("*.safetensors"))
    newest.write_bytes(newest.read_bytes()[:-1])
    found = recovered(folder)
    assert "is damaged" in caplog.text
    assert found.version >= safe
    assert state_of(found) == states[found.version]


def test_a_missing_segment_is_noticed(tmp_path: Path) -> None:
    folder, _, _ = kept(tmp_path, snapshot_at=5)
    newest = max(folder.glob("*.safetensors"))
    newest.write_bytes(b"")
    first, *_ = logs(folder)
    first.unlink()
    before = {file.name: file.read_bytes() for file in folder.iterdir()}
    with pytest.raises(StateError, match="acknowledged"):
        recovered(folder)
    assert {file.name: file.read_bytes() for file in folder.iterdir()} == before


def test_segments_older_than_the_oldest_snapshot_are_removed(tmp_path: Path) -> None:
    class FrequentSnapshots(Logged):
        def look(self) -> None:
            super().look()
            if self.controller.engine.version % 5 == 4:
                self.checkpointer._start_snapshot()

    training = FrequentSnapshots(tmp_path / "state", job()).finish(at_once)
    assert len(logs(training.folder)) <= 3
    assert recovered(training.folder).version == SHARDS * STEPS


def test_a_long_log_triggers_a_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_module, "SEGMENT_BYTES", 100)
    training = Logged(tmp_path / "state", job())

    async def after_the_disk(*arguments: Any) -> Gradient:
        await training.checkpointer.until_idle()
        return await at_once(*arguments)

    training.finish(after_the_disk)
    # Nine gradients of 12 bytes exceed the limit. Snapshots: the job, the first θ, two during training, the end.
    assert [int(file.name[:10]) for file in sorted(training.folder.glob("*.safetensors"))] == [4, 5]


def test_a_log_that_grows_too_long_during_a_snapshot_triggers_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_module, "SEGMENT_BYTES", 100)
    monkeypatch.setattr(log_module, "MAX_LAG_VERSIONS", 1024)
    training = Logged(tmp_path / "state", job())
    is_long = threading.Event()

    def save(directory: JobFolder, snapshot: Snapshot, *common: Any) -> Any:
        if snapshot.engine is not None:
            assert is_long.wait(DEADLINE_S)
        return write(directory, snapshot, *common)

    async def compute(*arguments: Any) -> Gradient:
        if training.controller.engine.version == 12:
            is_long.set()
            await training.checkpointer.until_idle()
            # The snapshot that was requested in the meantime starts now.
            await asyncio.sleep(0)
            await training.checkpointer.until_idle()
        return await at_once(*arguments)

    write = JobFolder.save
    monkeypatch.setattr(JobFolder, "save", save)
    training.finish(compute)
    # Snapshots: the job, the first θ, one right after that, one nine gradients later, and the end.
    assert [int(file.name[:10]) for file in sorted(training.folder.glob("*.safetensors"))] == [4, 5]


def test_sync_rounds_are_not_logged_because_they_are_recomputed(tmp_path: Path) -> None:
    training = Logged(tmp_path / "state", job(train__mode="sync", optimizer__name="sgd")).finish(at_once)
    assert logs(training.folder) == []
    assert recovered(training.folder).version == STEPS


class Switching(Crashing):
    """Changes `max_delay` at versions 5 and 12."""

    def look(self) -> None:
        if max_delay := {5: 9, 12: 4}.get(self.controller.engine.version):
            self.controller.change_settings({"max_delay": max_delay})
        super().look()


@pytest.mark.long
def test_a_policy_switch_is_replayed_at_the_same_version(tmp_path: Path) -> None:
    training = Switching(tmp_path / "state", job()).finish(at_once, slower(2))
    delays = set()
    for folder, safe in training.crashes:
        found = recovered(folder)
        assert found.version >= safe
        if found.parameters is not None:
            before = training.states[found.version]
            assert state_of(found)["theta"] == before["theta"]
            assert state_of(found)["optimizer"] == before["optimizer"]
            delays.add(found.current_job.train.max_delay)
    assert delays == {0, 9, 4}


class BlockedDisk(Logged):
    """A training whose disk blocks from version 4 until the test releases it."""

    def __init__(self, folder: Path, job: Job) -> None:
        super().__init__(folder, job)
        self.let, self._is_held = threading.Event(), threading.Event()

    async def until_blocked(self) -> None:
        """Wait until the disk has stopped answering, and has finished all that it began before."""
        while not self._is_held.is_set():
            await asyncio.sleep(0.001)
        await self.checkpointer.until_idle()

    def sync(self, file: int) -> None:
        if self.controller.engine.version >= 4:
            self._is_held.set()
            self.let.wait(DEADLINE_S)
        os.fsync(file)


class Acknowledgements:
    """Records the acknowledged versions, and the version that was durable when the job ended."""

    def __init__(self, training: Logged, monkeypatch: pytest.MonkeyPatch) -> None:
        self.versions: list[int] = []
        self.ends: list[int] = []
        made: dict[tuple[int, int], int] = {}
        append, deliver = WriteAheadLog.append, Session.deliver

        def watched(log: WriteAheadLog, applied: Apply, elapsed_s: float, store: Store) -> None:
            (header,) = applied.gradients
            made[header.shard, header.step] = applied.version
            append(log, applied, elapsed_s, store)

        def heard(session: Session, messages: Sequence[bytes]) -> None:
            for data in messages:
                message, _ = decode_server_message(data)
                if message.HasField("acknowledged"):
                    version = made[message.acknowledged.shard, message.acknowledged.step]
                    assert version <= training.log.durable
                    self.versions.append(version)
                elif message.HasField("ended"):
                    self.ends.append(training.log.durable)
            deliver(session, messages)

        monkeypatch.setattr(WriteAheadLog, "append", watched)
        monkeypatch.setattr(Session, "deliver", heard)
        monkeypatch.setattr(
            "paramserver.training.in_process.client.WorkerIdentity", partial(WorkerIdentity, acknowledge=True)
        )


@pytest.mark.exhaustive
@pytest.mark.parametrize("ahead", [0, 3])
def test_training_runs_ahead_of_the_disk_only_up_to_the_bound(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ahead: int
) -> None:
    training = BlockedDisk(tmp_path / "state", job())
    monkeypatch.setattr("os.fdatasync", training.sync)
    monkeypatch.setattr(log_module, "MAX_LAG_VERSIONS", ahead)
    told = Acknowledgements(training, monkeypatch)

    async def scenario() -> None:
        running = asyncio.create_task(training.train(at_once, at_once))
        await training.until_blocked()
        for _ in range(200):
            await asyncio.sleep(0)
        stopped_at, safe = training.controller.engine.version, training.log.durable
        # Each worker was computing one more gradient when the server stopped assigning work.
        assert safe + ahead < stopped_at <= safe + ahead + 2
        assert told.versions == list(range(1, safe + 1))
        client = asyncio.create_task(training.log.until_durable())
        for _ in range(200):
            await asyncio.sleep(0)
        assert (training.controller.engine.version, training.log.durable) == (stopped_at, safe)
        assert told.versions == list(range(1, safe + 1))
        assert not client.done()
        training.let.set()
        await client
        assert training.log.durable >= stopped_at
        await running

    asyncio.run(scenario())
    assert told.versions == list(range(1, SHARDS * STEPS + 1))
    assert told.ends == [SHARDS * STEPS] * 2


def test_a_byte_limit_also_bounds_how_far_training_runs_ahead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    training = BlockedDisk(tmp_path / "state", job())
    monkeypatch.setattr("os.fdatasync", training.sync)
    monkeypatch.setattr(log_module, "MAX_LAG_VERSIONS", 1000)
    # A gradient has three float32, and two of them may be ahead.
    monkeypatch.setattr(log_module, "MAX_LAG_BYTES", 35)

    async def scenario() -> None:
        running = asyncio.create_task(training.train(at_once))
        await training.until_blocked()
        for _ in range(200):
            await asyncio.sleep(0)
        assert training.controller.engine.version == training.log.durable + 2 + 1
        training.let.set()
        await running

    asyncio.run(scenario())


def test_the_end_of_the_job_waits_for_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    training = BlockedDisk(tmp_path / "state", job())
    monkeypatch.setattr("os.fdatasync", training.sync)
    monkeypatch.setattr(log_module, "MAX_LAG_VERSIONS", 1000)
    told = Acknowledgements(training, monkeypatch)

    async def scenario() -> None:
        running = asyncio.create_task(training.train(at_once))
        while not training.controller.engine.ended:
            await asyncio.sleep(0)
        assert training.log.durable < training.controller.engine.version
        assert told.ends == []
        training.let.set()
        await running

    asyncio.run(scenario())
    assert told.ends == [SHARDS * STEPS]


def test_nothing_is_acknowledged_before_the_first_snapshot_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    training = BlockedDisk(tmp_path / "state", job())
    told = Acknowledgements(training, monkeypatch)
    save = JobFolder.save

    def late(directory: JobFolder, snapshot: Snapshot, *rest: Any) -> Any:
        if snapshot.engine is not None:
            training.let.wait(DEADLINE_S)
        return save(directory, snapshot, *rest)

    monkeypatch.setattr(JobFolder, "save", late)

    async def scenario() -> None:
        running = asyncio.create_task(training.train(at_once))
        while training.controller.engine.version < 1:
            await asyncio.sleep(0)
        for _ in range(200):
            await asyncio.sleep(0)
        assert (training.controller.engine.version, training.log.durable) == (2, 0)
        assert told.versions == []
        training.let.set()
        await running

    asyncio.run(scenario())
    assert told.versions == list(range(1, SHARDS * STEPS + 1))


@pytest.mark.long
@pytest.mark.parametrize("function", ["fdatasync", "writev"])
def test_a_full_disk_stops_training_until_a_snapshot_can_be_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, function: str
) -> None:
    monkeypatch.setattr("paramserver.server.jobs.durability.checkpointer.RETRY_INTERVAL_S", 0.01)
    training = Crashing(tmp_path / "state", job())
    real, failures = getattr(os, function), []

    def full(file: int, *arguments: Any) -> Any:
        if training.controller.engine.version >= 6 and len(failures) < 3:
            failures.append(training.controller.engine.version)
            if function == "writev":
                # Half of the data was written before the disk was full.
                real(file, [b"half a frame"])
            raise OSError(28, "No space left on device")
        return real(file, *arguments)

    monkeypatch.setattr(f"os.{function}", full)
    training.finish(at_once, at_once)
    assert training.controller.engine.version == SHARDS * STEPS
    assert len(failures) == 3
    # Only gradients in a snapshot were acknowledged. So training was ahead by at most the bound, plus one gradient for
    # each of the two workers.
    assert failures[-1] <= failures[0] + 4 * len(failures)
    for folder, safe in training.crashes:
        found = recovered(folder)
        assert found.version >= safe
        if found.parameters is not None:
            assert state_of(found) == training.states[found.version]


def test_a_client_is_told_that_the_disk_is_full_instead_of_waiting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    training = Logged(tmp_path / "state", job())
    said: list[str] = []
    full = True

    def sync(file: int) -> None:
        if full and training.controller.engine.version >= 6:
            raise OSError(28, "No space left on device")
        os.fsync(file)

    monkeypatch.setattr("os.fdatasync", sync)
    monkeypatch.setattr("paramserver.server.jobs.durability.checkpointer.RETRY_INTERVAL_S", 0.01)

    async def scenario() -> None:
        nonlocal full
        running = asyncio.create_task(training.train(at_once))
        while not said:
            await asyncio.sleep(0)
            if training.controller.wal is not None and training.log.error:
                said.append(training.checkpointer.describe())
                with pytest.raises(StateError, match=r"not safe.*No space left"):
                    await training.log.until_durable()
        full = False
        await running

    asyncio.run(scenario())
    assert said == ["the log cannot be written: No space left on device; training waits"]
    assert training.controller.engine.version == SHARDS * STEPS
    with suppress(StateError):
        assert recovered(training.folder).version == SHARDS * STEPS


def test_a_segment_is_read_frame_by_frame(tmp_path: Path) -> None:
    mark, size, count = b"8 bytes.", 100_000, 200
    file = tmp_path / "segment"
    with file.open("wb") as opened:
        for version in range(1, count + 1):
            values = [memoryview(bytes([version]) * size)]
            record = Record(version, version, 0.0, GradientHeader("w", 0, 1, version, 0, 1, 0.5), values)
            opened.write(b"".join(encode(mark, record, 0)))
            # Damaged bytes are searched in chunks of 64 KiB. The next frame marker straddles the end of the first
            # chunk.
            opened.write((mark[:5] * 20_000)[:65_534] if version == 2 else b"")
    tracemalloc.start()
    try:
        with file.open("rb") as opened:
            found = [frame.version for frame in frames(opened, mark) if frame.head and len(frame.values) == size]
        _, most = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert found == list(range(1, count + 1))
    assert most < 10 * size
