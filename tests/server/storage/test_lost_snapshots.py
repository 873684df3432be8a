"""A state directory deletes nothing that it cannot replace, whether a file is unreadable, missing or damaged."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest

from paramserver.server.jobs.durability.recovery import replay_log
from paramserver.server.storage.skipped import KEPT_SKIPPED, skipped_files
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.server.storage.untrusted_state import keep_only_snapshots, rewrite
from paramserver.snapshots.files import newest_snapshots, read_snapshot, serial_of, snapshot_files, stored_jobs
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import StateError, UnreadableFile
from paramserver.wire.job.methods import load_nothing
from tests.support.storage.disk_faults import flip, missing, unreadable
from tests.support.storage.state_directory import JOB, opened, refused_untouched, snapshot


def save(path: Path, *versions: int, job_id: str = "j") -> list[Path]:
    with opened(path) as directory:
        return [directory.snapshots.save(snapshot(version, job_id)).file for version in versions]


def recovered(path: Path) -> tuple[int, list[str]]:
    """Return the version at which a single server continues, and the topics of its warnings."""
    with opened(path) as directory:
        newest = directory.pop_newest()
        assert newest is not None
        state = replay_log(directory, newest, load_nothing).engine
    assert state is not None
    return state.version, [*state.warnings]


def skipped(path: Path) -> list[str]:
    return [file.name for file in skipped_files(path)]


def test_an_unreadable_snapshot_is_named_and_not_taken_for_damaged(tmp_path: Path) -> None:
    _, newest = save(tmp_path, 3, 7)
    with unreadable(newest):
        refused_untouched(tmp_path, f"{newest} cannot be read.*nothing was deleted")
        for read in (newest_snapshots, stored_jobs):
            with pytest.raises(UnreadableFile, match=newest.name):
                read(tmp_path)
    assert recovered(tmp_path) == (7, [])


@pytest.mark.parametrize("fault", [missing, unreadable])
def test_a_running_server_finds_a_snapshot_again(tmp_path: Path, fault: type) -> None:
    with opened(tmp_path) as directory:
        _, newest = (directory.snapshots.save(snapshot(version)).file for version in (3, 7))
        with fault(newest), pytest.raises(StateError, match=newest.name):
            directory.restorable.ranges()
        assert [each.version for each in directory.restorable.ranges()] == [7, 3]


def versions_read(directory: StateDirectory, checks_all: bool) -> tuple[list[int], list[Path]]:
    """Return the versions that can be restored, and the files that were read in full to find them."""
    with patch("paramserver.server.storage.restorable.read_snapshot", wraps=read_snapshot) as read:
        versions = [each.version for each in directory.restorable.ranges(checks_all)]
    return versions, [call.args[0] for call in read.call_args_list]


def test_a_quick_check_reads_only_the_newest_confirmed_snapshot(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        older, newest = (directory.snapshots.save(snapshot(version)).file for version in (3, 7))
        assert versions_read(directory, checks_all=False) == ([7], [newest])
        assert versions_read(directory, checks_all=False) == ([7], [])
        assert versions_read(directory, checks_all=True) == ([7, 3], [newest, older])


def test_a_quick_check_reads_past_a_snapshot_that_is_not_confirmed(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(1), common=0)
        confirmed = directory.snapshots.save(snapshot(3), common=1).file
        directory.snapshots.confirm()
        unconfirmed = directory.snapshots.save(snapshot(7), common=3).file
        assert len(snapshot_files(tmp_path)) == 3
        assert versions_read(directory, checks_all=False) == ([7, 3], [unconfirmed, confirmed])


def test_a_quick_check_reads_past_a_damaged_snapshot(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        older, newest = (directory.snapshots.save(snapshot(version)).file for version in (3, 7))
        flip(newest)
        assert versions_read(directory, checks_all=False) == ([3], [newest, older])
        assert directory.snapshots.has_lost_snapshot


@pytest.mark.parametrize(
    "damage",
    [lambda _: b"", lambda data: data[:8] + b"?" + data[9:], lambda data: data.replace(b'n\\": 3', b'n\\": 9')],
    ids=["empty", "not JSON", "later version"],
)
def test_a_quick_check_notices_a_damaged_header_of_an_older_snapshot(
    tmp_path: Path, damage: Callable[[bytes], bytes], caplog: pytest.LogCaptureFixture
) -> None:
    with opened(tmp_path) as directory:
        older, newest = (directory.snapshots.save(snapshot(version)).file for version in (3, 7))
        older.write_bytes(damage(older.read_bytes()))
        assert versions_read(directory, checks_all=False) == ([7], [newest, older])
    assert f"snapshot {older} is damaged" in caplog.text


def test_an_older_snapshot_that_was_not_checked_stays_for_a_fallback(tmp_path: Path) -> None:
    _, newest = save(tmp_path, 3, 7)
    with opened(tmp_path) as directory:
        directory.restorable.ranges(checks_all=False)
        directory.snapshots.continue_from(Snapshot("j", JOB), 7)
        directory.snapshots.set_aside()
    flip(newest)
    assert recovered(tmp_path) == (3, ["fallback"])


def test_a_missing_snapshot_is_named_and_can_be_put_back(tmp_path: Path) -> None:
    _, newest = save(tmp_path, 3, 7)
    with missing(newest):
        refused_untouched(tmp_path, f"{newest} is missing, and the job had saved version 7")
    assert recovered(tmp_path) == (7, [])


def test_an_empty_file_in_place_of_a_lost_snapshot_allows_the_fallback(tmp_path: Path) -> None:
    _, newest = save(tmp_path, 3, 7)
    newest.unlink()
    newest.touch()
    assert recovered(tmp_path) == (3, ["fallback"])


def test_a_follower_misses_a_snapshot_that_is_not_confirmed_until_the_servers_discard_it(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(snapshot(1), common=0)
        confirmed = directory.snapshots.save(snapshot(3), common=1).file
        directory.snapshots.confirm()
        unconfirmed = directory.snapshots.save(snapshot(7), common=3).file
    with missing(unconfirmed):
        refused_untouched(tmp_path, f"{unconfirmed} is missing")
    with opened(tmp_path) as directory:
        directory.restorable.ranges()
        directory.snapshots.continue_from(snapshot(0), 3)
    with opened(tmp_path) as directory:
        assert (directory.snapshots.confirmed_version, directory.snapshots.has_lost_snapshot) == (3, False)
    confirmed.unlink()
    refused_untouched(tmp_path, f"{confirmed} is missing")


def save_without_record(path: Path, version: int) -> Path:
    """Save a snapshot like a server that is killed before it records it."""
    with opened(path) as directory, patch.object(directory.snapshots, "_record_newest"):
        return directory.snapshots.save(snapshot(version)).file


@pytest.mark.parametrize("later_versions", [[], [5]])
def test_a_snapshot_that_was_missing_when_the_job_continued_is_ignored(
    tmp_path: Path, later_versions: list[int]
) -> None:
    save(tmp_path, 3)
    unrecorded = save_without_record(tmp_path, 7)
    with missing(unrecorded):
        save(tmp_path, *later_versions)
    with opened(tmp_path) as directory:
        assert [each.version for each in directory.restorable.ranges()] == [*later_versions, 3]


def test_an_abandoned_snapshot_is_set_aside_before_the_record_names_another(tmp_path: Path) -> None:
    save(tmp_path, 3)
    first = save_without_record(tmp_path, 7)
    with missing(first):
        save(tmp_path, 5)
        save_without_record(tmp_path, 9).unlink()
    assert recovered(tmp_path) == (5, [])
    assert skipped(tmp_path) == [first.name]


def test_a_follower_knows_of_a_fallback_until_a_later_snapshot_is_confirmed(tmp_path: Path) -> None:
    _, newest = save(tmp_path, 3, 7)
    flip(newest)
    with opened(tmp_path) as directory:
        directory.restorable.ranges()
        directory.snapshots.save(snapshot(8), common=3)
        assert directory.snapshots.has_lost_snapshot
        directory.snapshots.confirm()
        assert not directory.snapshots.has_lost_snapshot


def test_an_unrecorded_first_snapshot_does_not_replace_a_job_that_began_while_it_was_missing(tmp_path: Path) -> None:
    unrecorded = save_without_record(tmp_path, 7)
    with missing(unrecorded):
        [later] = save(tmp_path, 3, job_id="k")
    assert serial_of(later) > serial_of(unrecorded)
    assert recovered(tmp_path) == (3, [])


def test_a_snapshot_that_is_not_recorded_counts_if_it_is_there(tmp_path: Path) -> None:
    save(tmp_path, 3)
    unrecorded = save_without_record(tmp_path, 7)
    assert recovered(tmp_path) == (7, [])
    with missing(unrecorded):
        refused_untouched(tmp_path, f"{unrecorded} is missing")


def test_the_warning_of_a_fallback_survives_damage_to_the_snapshot_that_holds_it(tmp_path: Path) -> None:
    _, newest = save(tmp_path, 3, 7)
    flip(newest)
    [with_warning] = save(tmp_path, 3)
    flip(with_warning)
    assert recovered(tmp_path) == (3, ["fallback"])


@pytest.mark.parametrize(("pattern", "saves"), [("*.safetensors", []), ("*", [3])])
def test_starting_an_older_copy_does_not_keep_the_current_files_from_coming_back(
    tmp_path: Path, pattern: str, saves: list[int]
) -> None:
    current, older = tmp_path / "current", tmp_path / "older"
    with opened(current) as directory:
        directory.snapshots.save(snapshot(3))
        shutil.copytree(current, older)
        for version in (5, 7):
            directory.snapshots.save(snapshot(version))
    save(older, *saves)
    for file in current.glob(pattern):
        shutil.copy(file, older)
    assert recovered(older) == (7, [])


def test_a_job_without_any_snapshot_is_abandoned_only_with_its_record(tmp_path: Path) -> None:
    for file in save(tmp_path, 3, 7):
        file.unlink()
    refused_untouched(tmp_path, r"is missing.*abandon the job: move .* newest-\* files")
    with pytest.raises(StateError, match="is missing"):
        rewrite(tmp_path, lambda old: old, lambda _: None)
    next(tmp_path.glob("newest-*")).unlink()
    save(tmp_path, 1, job_id="next")
    assert recovered(tmp_path) == (1, [])


def test_a_leftover_of_an_earlier_job_does_not_replace_a_missing_first_snapshot(tmp_path: Path) -> None:
    [leftover] = save(tmp_path, 7)
    content = leftover.read_bytes()
    [first] = save(tmp_path, 0, job_id="next")
    leftover.write_bytes(content)
    first.unlink()
    refused_untouched(tmp_path, f"{first} is missing")


@pytest.mark.parametrize("has_record", [True, False])
def test_a_fallback_warns_and_is_undone_by_repairing_the_file(tmp_path: Path, has_record: bool) -> None:
    _, newest = save(tmp_path, 3, 7)
    if not has_record:
        next(tmp_path.glob("newest-*")).unlink()
    flip(newest)
    assert recovered(tmp_path) == (3, ["fallback"])
    flip(newest)
    assert recovered(tmp_path) == (7, [])


def test_the_next_snapshot_sets_the_skipped_ones_aside(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        older, newest = (directory.snapshots.save(snapshot(version)).file for version in (3, 7))
        content = newest.read_bytes()
        directory.restorable.skip_after(3)
        directory.snapshots.continue_from(Snapshot("j", JOB), 3)
        assert newest.exists()
        new = directory.snapshots.save(snapshot(4)).file
    assert snapshot_files(tmp_path) == [older, new]
    assert [file.read_bytes() for file in skipped_files(tmp_path)] == [content]
    assert recovered(tmp_path) == (4, [])


def test_a_restart_after_setting_aside_still_knows_of_the_fallback(tmp_path: Path) -> None:
    _, newest = save(tmp_path, 3, 7)
    flip(newest)
    with opened(tmp_path) as directory:
        directory.snapshots.set_aside()
    assert skipped(tmp_path) == [newest.name]
    assert recovered(tmp_path) == (3, ["fallback"])
    with opened(tmp_path) as directory:
        assert directory.snapshots.has_lost_snapshot


def test_a_snapshot_that_is_put_back_too_late_is_set_aside(tmp_path: Path) -> None:
    [file] = save(tmp_path, 7)
    content = file.read_bytes()
    for each in (file, *tmp_path.glob("newest-*")):
        each.unlink()
    with opened(tmp_path) as directory:
        file.write_bytes(content)
        directory.snapshots.begin(Snapshot("next", JOB))
    assert skipped(tmp_path) == [file.name]


def test_only_the_newest_skipped_snapshots_stay(tmp_path: Path) -> None:
    damaged = []
    for job_id in "abcdef":
        damaged.append(save(tmp_path, 3, 7, job_id=job_id)[-1])
        flip(damaged[-1])
        save(tmp_path, 4, job_id=job_id)
    assert skipped(tmp_path) == [file.name for file in damaged[-KEPT_SKIPPED:]]
    assert len([*tmp_path.glob("skipped-*")]) == KEPT_SKIPPED


def test_deleting_a_job_deletes_its_skipped_snapshots(tmp_path: Path) -> None:
    flip(save(tmp_path, 3, 7)[-1])
    save(tmp_path, 4)
    with opened(tmp_path) as directory:
        directory.snapshots.remove_job("j")
    assert [file.name for file in tmp_path.iterdir()] == ["server.json"]


def test_an_unreadable_result_of_an_earlier_job_is_named_and_stays(tmp_path: Path) -> None:
    directory = StateDirectory(tmp_path)
    for job_id in "ab":
        directory.snapshots.begin(snapshot(7, job_id))
    directory.snapshots.archive()
    first, second = snapshot_files(tmp_path / "finished")
    with unreadable(second):
        directory.results.remove_old({"a": True})
    with unreadable(first):
        with pytest.raises(UnreadableFile, match=first.name):
            directory.results.read("a")
        directory.close()
        refused_untouched(tmp_path, f"{first} cannot be read")


def test_a_result_is_copied_if_the_file_system_has_no_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(Path, "hardlink_to", refuse)
    with opened(tmp_path) as directory:
        content = directory.snapshots.save(snapshot(7)).file.read_bytes()
        directory.snapshots.begin(Snapshot("next", JOB))
    assert [file.read_bytes() for file in snapshot_files(tmp_path / "finished")] == [content]


def test_no_job_replaces_one_whose_result_cannot_be_kept(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        file = directory.snapshots.save(snapshot(7)).file
        with missing(file), pytest.raises(StateError, match=f"cannot keep the last job's result {file}"):
            directory.snapshots.begin(Snapshot("next", JOB))
    assert recovered(tmp_path) == (7, [])


def test_the_record_follows_a_rewritten_snapshot(tmp_path: Path) -> None:
    save(tmp_path, 3, 7)
    (tmp_path / "server.json").unlink()
    (tmp_path / "jobs.json").touch()
    keep_only_snapshots(tmp_path)
    assert not (tmp_path / "jobs.json").exists()
    rewrite(tmp_path, lambda old: snapshot(6) if old.version == 7 else old, lambda _: None)
    assert recovered(tmp_path) == (6, [])
    newest = snapshot_files(tmp_path)[-1]
    newest.unlink()
    refused_untouched(tmp_path, f"{newest} is missing")
