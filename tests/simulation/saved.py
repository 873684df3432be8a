"""Checks every snapshot that a server saves, even one that is never restored."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from paramserver.snapshots.files import SNAPSHOT_NAME
from paramserver.snapshots.snapshot import parse
from tests.simulation.disk import Disk, Operation, Place
from tests.simulation.oracle import Oracle


class SavedSnapshots:
    """Watches the disk of one server, and adds violations to `found`.

    A snapshot must be a consistent copy when it gets its name. That name must be durable before another is deleted.
    """

    def __init__(self, number: int, disk: Disk, oracles: Mapping[str, Oracle], found: list[str]) -> None:
        self._number, self._disk, self._oracles, self._found = number, disk, oracles, found
        self._checked: set[int] = set()
        #: A new snapshot, until the server tries to sync its directory.
        self._unsynced: Place | None = None

    def on_operation(self, operation: Operation) -> None:
        """Check a disk operation that has succeeded."""
        directory, name = operation.place
        if operation.kind == "rename" and (name == "snapshot.partial" or name.startswith("staged-")):
            self._unsynced = operation.target
            if operation.inode not in self._checked:
                self._checked.add(operation.inode)
                self._check(operation.target[1], self._disk.content.files[operation.inode])
        elif self._unsynced is not None and directory == self._unsynced[0]:
            if operation.kind == "sync":
                self._unsynced = None
            elif operation.kind == "unlink" and SNAPSHOT_NAME.fullmatch(name) and name != self._unsynced[1]:
                self._found.append(f"server {self._number} deletes a snapshot before the name of the next is durable")

    def on_error(self) -> None:
        """Note that an operation has failed. The server may then continue without a sync."""
        self._unsynced = None

    def _check(self, name: str, content: bytes) -> None:
        if hashlib.sha256(content).hexdigest() not in name:
            self._found.append(f"server {self._number} saves a snapshot that does not have its checksum")
            return
        snapshot = parse(content)
        self._oracles[snapshot.job_id].saved(self._number, snapshot.version, snapshot.parameters)
