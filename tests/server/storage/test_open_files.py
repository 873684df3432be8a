"""A backup reads the files of one moment, whatever the server does to them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from paramserver.server.storage import job_output, open_files
from paramserver.server.storage.open_files import OpenFiles
from paramserver.system.new_files import write_text
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import StateError
from paramserver.wire.security.keys import FILE_VARIABLE
from tests.support.projects import write


def read(folder: Path, meanwhile: Callable[[], None] = lambda: None) -> dict[str, str]:
    async def run() -> dict[str, str]:
        with closing(OpenFiles(folder)) as files:
            await files.open_all()
            meanwhile()
            return {name: piece.decode() async for name, piece in files.pieces()}

    return asyncio.run(run())


def test_later_changes_do_not_reach_the_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, files := {"replaced": "old", "a/deleted": "old", "empty": "", "output": "old"})
    monkeypatch.setattr(job_output, "MAX_OUTPUT_BYTES", 300)

    def change() -> None:
        write_text(tmp_path / "replaced", "new")
        (tmp_path / "a/deleted").unlink()
        # This appends to the file at first, and then rewrites it.
        output = job_output.JobOutput(tmp_path / "output")
        for number in range(1, 31):
            output.add_report(pb.ReportRequest(worker="w", output=[pb.Output(number=number, data=b"new")]))
        assert "old" not in (tmp_path / "output").read_text()

    assert read(tmp_path, change) == files


def test_a_snapshot_that_is_replaced_during_the_listing_is_not_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, {"0": "snapshot"})
    serials, original = [2, 1, 0], OpenFiles._list

    def outdated(files: OpenFiles) -> object:
        found = original(files)
        if serials:
            (tmp_path / str(serial := serials.pop())).rename(tmp_path / str(serial + 1))
        return found

    monkeypatch.setattr(OpenFiles, "_list", outdated)
    assert read(tmp_path) == {"3": "snapshot"}


def test_keys_and_unfinished_files_are_never_sent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, dict.fromkeys(("mine", "mine.old", "server.key", "snapshot.partial", "a/.b.1f", "keys.json"), ""))
    monkeypatch.setenv(FILE_VARIABLE, str(tmp_path / "mine"))
    assert read(tmp_path) == {"keys.json": ""}


def test_a_backup_never_takes_the_last_descriptors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, {str(number): "" for number in range(80)})
    monkeypatch.setattr(open_files, "raise_descriptor_limit", lambda: 100)
    with pytest.raises(StateError, match=r"the 80 files .* `ulimit -n`"):
        read(tmp_path)
