"""Full disks, slow disks and damaged files."""

from __future__ import annotations

import errno
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from paramserver.server.storage import wal_writer
from paramserver.server.storage.state_directory import StateDirectory
from tests.support.server.single_process import DEADLINE_S


class Disk:
    """The disk of a state directory: it can be full, or slow."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_full = False
        #: The size limit for the next snapshot, and the sizes of the earlier ones.
        self.free, self.sizes = sys.maxsize, list[int]()
        self.may_write = threading.Event()
        self.may_write.set()
        write, write_all = StateDirectory.write_synced, wal_writer._write_all

        def snapshot(partial: Path, pieces: Any) -> str:
            pieces = [memoryview(bytes(piece)) for piece in pieces]
            self.sizes.append(sum(map(len, pieces)))
            self.check(self.sizes[-1])
            assert self.may_write.wait(DEADLINE_S)
            return write(partial, pieces)

        def segment(file: int, buffers: Any) -> None:
            self.check()
            write_all(file, buffers)

        monkeypatch.setattr(StateDirectory, "write_synced", staticmethod(snapshot))
        monkeypatch.setattr(wal_writer, "_write_all", segment)

    def check(self, size: int = 0) -> None:
        if self.is_full or size > self.free:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def flip(file: Path) -> None:
    data = bytearray(file.read_bytes())
    data[-1] ^= 1
    file.write_bytes(data)


@contextmanager
def unreadable(file: Path) -> Iterator[None]:
    """Make a file fail to open, even for root, by putting a link to itself in its place."""
    content = file.read_bytes()
    file.unlink()
    file.symlink_to(file.name)
    yield
    assert file.is_symlink(), f"{file} was deleted"
    _replace(file, content)


@contextmanager
def missing(file: Path) -> Iterator[None]:
    """Take a file away, and put it back."""
    content = file.read_bytes()
    file.unlink()
    yield
    _replace(file, content)


def _replace(file: Path, content: bytes) -> None:
    # A running server must never see half of the file.
    new = file.with_name("new")
    new.write_bytes(content)
    new.replace(file)
