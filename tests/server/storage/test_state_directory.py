"""A state directory returns exactly what was saved, or refuses with the reason."""

from __future__ import annotations

import json
import os
import resource
import shutil
import stat
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from safetensors import safe_open
from safetensors.numpy import load_file

import paramserver.snapshots.snapshot as snapshot_module
from paramserver.server.storage.locked_folder import PARTIAL_FILE
from paramserver.server.storage.marker import marker_text, read_marker
from paramserver.server.storage.state_directory import TERMS_PER_START, StateDirectory
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import StateError, Unreachable
from paramserver.wire.tensors.layout import theta_sha256
from paramserver.wire.versions import sealed
from tests.support.storage.state_directory import JOB, listing, opened, refused_untouched, snapshot


def plain(s: Snapshot) -> dict[str, Any]:
    """Return everything in a snapshot in a form that compares by value; NaN equals NaN."""
    p = s.parameters
    return {
        "job": (s.job_id, s.job),
        "engine": None if s.engine is None else repr(s.engine),
        "stats": None if s.stats is None else s.stats.SerializeToString(),
        "moments": None if s.moments is None else (s.moments.count, s.moments.to_flat().tobytes()),
        "theta": None if p is None else (p.layout.tensors, p.theta.dtype, p.theta.tobytes()),
        "optimizer": None if p is None else {name: a.tobytes() for name, a in p.optimizer_state.items()},
        "changes": s.changes,
        "history": {name: (a.dtype, a.tobytes()) for name, a in (s.history or {}).items()},
    }


def reopened(path: Path) -> Snapshot | None:
    with opened(path) as directory:
        return directory.pop_newest()


CHANGED = replace(snapshot(), changes={"learning_rate": 0.5, "staleness": 5})


@pytest.mark.parametrize(
    "saved",
    [snapshot(), snapshot(version=0), Snapshot("j", JOB), CHANGED],
    ids=["full", "first", "job", "changed"],
)
def test_a_saved_snapshot_is_restored_bit_for_bit(tmp_path: Path, saved: Snapshot) -> None:
    with opened(tmp_path / "new" / "state") as directory:
        assert directory.pop_newest() is None
        directory.snapshots.save(saved)
    found = reopened(tmp_path / "new" / "state")
    assert found is not None
    assert plain(found) == plain(saved)


def test_a_snapshot_that_is_written_ahead_counts_only_once_it_is_saved(tmp_path: Path) -> None:
    with opened(tmp_path / "state") as directory:
        directory.snapshots.save(snapshot(3))
        written = directory.snapshots.write_pending(snapshot(7), is_cancelled=lambda: False)
        shutil.copytree(tmp_path / "state", tmp_path / "crashed")
        with patch.object(StateDirectory, "write_synced", side_effect=AssertionError("written twice")):
            saved = directory.snapshots.save(snapshot(7), written=written)
    assert saved.theta_sha256 == snapshot(7).dense_sha256
    for folder, version in (("crashed", 3), ("state", 7)):
        found = reopened(tmp_path / folder)
        assert found is not None
        assert plain(found) == plain(snapshot(version))
    assert not (tmp_path / "state" / PARTIAL_FILE).exists()


def test_a_discarded_snapshot_leaves_the_directory_as_it_was(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(3))
        before = listing(tmp_path)
        directory.snapshots.write_pending(snapshot(7), is_cancelled=lambda: False)
        assert listing(tmp_path).keys() - before.keys() == {PARTIAL_FILE}
        directory.snapshots.discard_pending()
        assert listing(tmp_path) == before
        directory.snapshots.discard_pending()


@pytest.mark.parametrize("pieces", [0, 2])
def test_a_cancelled_snapshot_is_released_and_leaves_no_file(tmp_path: Path, pieces: int) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(3))
        before = listing(tmp_path)
        answers = iter([False] * pieces + [True])
        with patch.object(Snapshot, "release") as release, pytest.raises(Unreachable, match="cancelled"):
            directory.snapshots.write_pending(snapshot(7), is_cancelled=answers.__next__)
        release.assert_called_once()
        assert listing(tmp_path) == before


def test_deleting_an_earlier_job_spares_a_snapshot_that_is_written_ahead(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.begin(snapshot(1, "earlier"))
        directory.snapshots.begin(snapshot(3))
        written = directory.snapshots.write_pending(snapshot(7), is_cancelled=lambda: False)
        directory.snapshots.remove_job("earlier")
        assert directory.snapshots.save(snapshot(7), written=written).version == 7


def test_any_reader_of_safetensors_reads_theta_and_its_hash(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        saved = directory.snapshots.save(snapshot())
    tensors = load_file(saved.file)
    theta = {name: tensors[f"theta/{name}"] for name in ("w", "empty", "b")}
    assert theta["w"].tolist() == [[7, 8, 9], [10, 11, 12]]
    assert tensors["optimizer/mean"].tolist() == [14, 16, 18, 20, 22, 24, 26]
    assert theta_sha256(theta) == saved.theta_sha256
    with safe_open(saved.file, "numpy") as file:
        record = json.loads(file.metadata()["snapshot"])
    assert (record["version"], record["theta_sha256"]) == (7, saved.theta_sha256)


def test_the_last_two_snapshots_are_kept(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        files = [directory.snapshots.save(snapshot(version)).file for version in range(5)]
    assert sorted(tmp_path.glob("*.safetensors")) == files[-2:]
    assert sorted(listing(tmp_path)) == [*(f.name for f in files[-2:]), f"newest-4-{files[-1].stem}", "server.json"]


def test_a_flipped_bit_anywhere_is_detected_and_the_previous_snapshot_is_used(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Skip syncing, because the directory is opened thousands of times.
    monkeypatch.setattr("os.fsync", lambda _: None)
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(6))
        newest = directory.snapshots.save(snapshot(7)).file
    whole = newest.read_bytes()
    # Test every region from the length prefix to the last tensor, but not every byte: each costs milliseconds.
    for position in [*range(16), *range(16, len(whole), 13), len(whole) - 1]:
        broken = bytearray(whole)
        broken[position] ^= 1 << position % 8
        newest.write_bytes(broken)
        caplog.clear()
        found = reopened(tmp_path)
        assert found is not None, position
        assert found.version == 6, position
        assert "is damaged" in caplog.text
        assert str(newest) in caplog.text


@pytest.mark.parametrize("length", [0, 1, 8, 100, -1])
def test_a_torn_snapshot_is_skipped_and_later_removed_while_the_good_one_stays(tmp_path: Path, length: int) -> None:
    with opened(tmp_path) as directory:
        good = directory.snapshots.save(snapshot(6)).file
        newest = directory.snapshots.save(snapshot(7)).file
    newest.write_bytes(newest.read_bytes()[:length])
    with opened(tmp_path) as directory:
        found = directory.pop_newest()
        assert found is not None
        assert found.version == 6
        latest = directory.snapshots.save(snapshot(8)).file
    assert sorted(tmp_path.glob("*.safetensors")) == [good, latest]


def test_a_lengthened_snapshot_is_detected(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        newest = directory.snapshots.save(snapshot(7)).file
    newest.write_bytes(newest.read_bytes() + b"\0")
    refused_untouched(tmp_path, "every snapshot is damaged")


def test_a_directory_with_two_damaged_snapshots_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        files = [directory.snapshots.save(snapshot(version)).file for version in (6, 7)]
    for file in files:
        file.write_bytes(file.read_bytes()[:-1])
    refused_untouched(tmp_path, rf"(?s)every snapshot is damaged.*{files[1].name}.*{files[0].name}")


def test_a_file_left_half_written_by_a_crash_is_ignored(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(7))
    (tmp_path / "snapshot.partial").write_bytes(b"half")
    (tmp_path / "server.json.partial").write_bytes(b"half")
    found = reopened(tmp_path)
    assert found is not None
    assert found.version == 7
    fresh = tmp_path / "fresh"
    fresh.mkdir()
    (fresh / "server.json.partial").write_bytes(b"half")
    assert reopened(fresh) is None


def test_an_unrelated_directory_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("all my work")
    refused_untouched(tmp_path, r"holds 'thesis.tex' and no server.json")


@pytest.mark.parametrize("is_earlier_job", [False, True])
def test_a_missing_marker_file_costs_no_result(tmp_path: Path, is_earlier_job: bool) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(7))
        if is_earlier_job:
            directory.snapshots.clear()
    (tmp_path / "server.json").unlink()
    with opened(tmp_path) as directory:
        found = directory.results.read("j") if is_earlier_job else directory.pop_newest()
    assert found is not None
    assert plain(found) == plain(snapshot(7))


def test_a_flipped_bit_anywhere_in_the_marker_file_costs_no_result_and_repeats_no_term(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(7))
    marker = tmp_path / "server.json"
    whole = marker_text(1000).encode()
    for position in range(len(whole)):
        broken = bytearray(whole)
        broken[position] ^= 1 << position % 7
        marker.write_bytes(broken)
        with opened(tmp_path) as directory:
            assert directory.snapshots.newest_version == 7
            assert 1000 * TERMS_PER_START < directory.first_term < 2**63
        assert marker.read_text(encoding="utf-8") == marker_text(directory.first_term // TERMS_PER_START + 1)


def test_an_upgrade_on_a_full_disk_keeps_the_marker_readable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise StateError("the disk is full")

    marker = tmp_path / "server.json"
    marker.write_text(
        json.dumps(sealed({"format": 12, "written_by": "0.0.1.dev123456" * 3, "starts": 3})), encoding="utf-8"
    )
    monkeypatch.setattr(StateDirectory, "write_file", fail)
    with opened(tmp_path):
        assert read_marker(marker) == 4
    assert "dev123456" not in marker.read_text(encoding="utf-8")


def test_a_newer_format_is_refused_and_not_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(6))
        monkeypatch.setattr(snapshot_module, "STATE_FORMAT", 999)
        directory.snapshots.save(snapshot(7))
    monkeypatch.undo()
    refused_untouched(tmp_path, r"has format 999, but this version.*\(paramserver \d")


def test_a_new_job_replaces_the_previous_one_and_never_falls_back_to_it(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(6))
        old = directory.snapshots.save(snapshot(7)).file
        kept = old.read_bytes()
        new = directory.snapshots.save(Snapshot("k", JOB)).file
    assert list(tmp_path.glob("*.safetensors")) == [new]
    # Simulate a crash between writing the new snapshot and removing the old one.
    old.write_bytes(kept)
    found = reopened(tmp_path)
    assert found is not None
    assert found.job_id == "k"
    new.write_bytes(new.read_bytes()[:-1])
    refused_untouched(tmp_path, "every snapshot is damaged")


def test_clearing_is_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[tuple[str, list[str]]] = []
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(7))
        with monkeypatch.context() as patch:
            patch.setattr(
                os, "fsync", lambda fd: synced.append((os.readlink(f"/proc/self/fd/{fd}"), sorted(listing(tmp_path))))
            )
            directory.snapshots.clear()
        # The result is durable first. The directory is synced again when only its marker file is left.
        assert [path for path, _ in synced] == [str(tmp_path / "finished"), *3 * [str(tmp_path)]]
        # The record of the newest snapshot goes before that snapshot.
        assert [len(files) for _, files in synced[:3]] == [3, 3, 2]
        assert synced[-1][1] == ["server.json"]
        directory.snapshots.save(snapshot(8))
        for where in ("pathlib.Path.unlink", "os.fsync"):
            with monkeypatch.context() as patch:
                patch.setattr(where, fail)
                with pytest.raises(StateError, match="Input/output error"):
                    directory.snapshots.clear()


def test_only_one_server_can_open_a_directory(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(7))
        refused_untouched(tmp_path, "another server uses it")


def test_every_restart_gets_new_lease_terms(tmp_path: Path) -> None:
    firsts = []
    for _ in range(3):
        with opened(tmp_path) as directory:
            firsts.append(directory.first_term)
    assert firsts == [0, TERMS_PER_START, 2 * TERMS_PER_START]


def test_a_start_on_a_full_disk_finds_the_job_and_is_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(7))
    monkeypatch.setattr(StateDirectory, "write_synced", fail)
    for starts in range(1, 12):
        with opened(tmp_path) as directory:
            newest = directory.pop_newest()
            assert (newest and newest.version, directory.first_term) == (7, starts * TERMS_PER_START)


def test_a_full_disk_is_an_error_and_loses_no_saved_snapshot(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(6))
        before = listing(tmp_path)
        soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1000, hard))
        try:
            with pytest.raises(StateError, match="File too large"):
                directory.snapshots.save(snapshot(7))
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        assert listing(tmp_path) == before
        directory.snapshots.save(snapshot(8))
    found = reopened(tmp_path)
    assert found is not None
    assert found.version == 8


def test_a_disk_failure_at_any_point_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(6))
        for where in ("os.fsync", "pathlib.Path.rename", "os.open"):
            with monkeypatch.context() as context:
                context.setattr(where, fail)
                with pytest.raises(StateError, match="Input/output error"):
                    directory.snapshots.save(snapshot(7))
    found = reopened(tmp_path)
    assert found is not None
    assert found.version in (6, 7)


@pytest.mark.parametrize("version", [None, 5])
def test_every_failed_fsync_while_a_job_resumes_is_a_state_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: int | None
) -> None:
    fsync, left = os.fsync, 0

    def fail_at_last(descriptor: int) -> None:
        nonlocal left
        left -= 1
        if left < 0:
            fail()
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", fail_at_last)
    for syncs in range(10):
        left = 100
        with opened(tmp_path / f"{syncs}") as directory:
            for saved in (5, 7):
                directory.snapshots.save(snapshot(saved), common=5)
            left = syncs
            try:
                directory.snapshots.continue_from(snapshot(0), version)
            except StateError as error:
                assert "Input/output error" in str(error)  # noqa: PT017
            else:
                break
    assert syncs == (3 if version else 5)


def fail(*_: object) -> None:
    raise OSError(5, "Input/output error")


def test_a_snapshot_number_is_not_reused_after_a_failed_directory_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fsync = os.fsync

    def fail_on_directories(descriptor: int) -> None:
        is_renamed = not (tmp_path / "snapshot.partial").exists()
        if is_renamed and Path(os.readlink(f"/proc/self/fd/{descriptor}")).is_dir():
            fail()
        fsync(descriptor)

    with opened(tmp_path) as directory:
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", fail_on_directories)
            # The files cannot be removed either.
            patch.setattr(Path, "unlink", lambda *_, **__: None)
            for version in range(7):
                with pytest.raises(StateError, match="Input/output error"):
                    directory.snapshots.save(snapshot(version))
        # Simulate a crash before the leftover files were removed.
        monkeypatch.setattr(directory.snapshots, "_remove_others", lambda: None)
        directory.snapshots.save(snapshot(7))
    found = reopened(tmp_path)
    assert found is not None
    assert found.version == 7
    numbers = [file.name[:10] for file in tmp_path.glob("*.safetensors")]
    assert len(numbers) == len(set(numbers)) == 8


def test_a_new_directory_and_its_parents_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[Path] = []
    fsync = os.fsync

    def note(descriptor: int) -> None:
        synced.append(Path(os.readlink(f"/proc/self/fd/{descriptor}")))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", note)
    with opened(tmp_path / "a" / "b" / "state"):
        pass
    assert {tmp_path, tmp_path / "a", tmp_path / "a" / "b"} <= set(synced)


@pytest.mark.skipif(os.geteuid() == 0, reason="root writes everywhere")
def test_a_read_only_directory_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    refused_untouched(tmp_path, "Permission denied")


@pytest.mark.parametrize("where", ["file", "/proc/paramserver"])
def test_a_path_that_cannot_be_a_directory_is_refused(tmp_path: Path, where: str) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StateError, match="state directory"):
        StateDirectory(tmp_path / where)


def test_snapshots_after_a_version_can_be_removed(tmp_path: Path) -> None:
    directory = StateDirectory(tmp_path)
    for version in (5, 7):
        directory.snapshots.save(snapshot(version), common=5)
    directory.snapshots.continue_from(snapshot(0), 7)
    assert [s.version for s in directory.restorable.ranges()] == [7, 5]
    directory.snapshots.continue_from(snapshot(0), 5)
    assert [s.version for s in directory.restorable.ranges()] == [5]
    directory.snapshots.save(snapshot(6), common=5)
    directory.close()
    found = StateDirectory(tmp_path)
    assert [s.version for s in found.restorable.ranges()] == [6, 5]
    found.close()


@pytest.mark.long
def test_the_last_parameters_of_earlier_jobs_are_kept(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        for job in range(102):
            for version in (3, 7):
                written = snapshot(version, f"job-{job}", scale=job)
                (directory.snapshots.begin if version == 3 else directory.snapshots.save)(written)
        directory.snapshots.clear()
    kept = sorted((tmp_path / "finished").iterdir())
    assert len(kept) == 102
    for job, file in enumerate(kept):
        with safe_open(file, "np") as found:
            assert found.get_tensor("theta/w").ravel().tolist() == [7 + job * i for i in range(6)]
    assert reopened(tmp_path) is None


def test_other_users_cannot_read_a_state_directory(tmp_path: Path) -> None:
    with opened(tmp_path / "state") as directory:
        directory.snapshots.begin(snapshot())
    assert (tmp_path / "state").stat().st_mode & 0o077 == 0


def test_files_are_private_even_in_a_directory_that_others_can_enter(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(6))
    assert {stat.S_IMODE(file.stat().st_mode) for file in tmp_path.iterdir()} == {0o600}


def test_a_link_at_the_path_of_the_next_snapshot_is_not_followed(tmp_path: Path) -> None:
    precious = tmp_path.parent / f"{tmp_path.name}-precious"
    precious.write_text("thesis")
    with opened(tmp_path) as directory:
        (tmp_path / "snapshot.partial").symlink_to(precious)
        directory.snapshots.save(snapshot(6))
    assert precious.read_text() == "thesis"
    assert reopened(tmp_path) is not None


def test_a_tag_collision_does_not_give_a_job_the_previous_jobs_files(tmp_path: Path) -> None:
    directory = StateDirectory(tmp_path)
    # With the serial numbers 1 and 2, the hashes of these ids begin with the same 32 bits.
    files = [directory.snapshots.begin(snapshot(job_id=job_id)).file for job_id in ("85898", "35519")]
    directory.close()
    assert [*tmp_path.glob("*.safetensors")] == files[1:]


def test_an_existing_folder_becomes_private(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    StateDirectory(tmp_path).close()
    assert stat.S_IMODE(tmp_path.stat().st_mode) == 0o700


def test_a_folder_that_a_killed_server_has_made_is_synced_by_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state, synced = tmp_path / "new" / "state", []
    state.mkdir(parents=True)
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.readlink(f"/proc/self/fd/{fd}")))
    with opened(state):
        assert {str(tmp_path), str(state.parent)} <= {*synced}
