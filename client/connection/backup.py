"""Fetches a backup from a running server. The folder appears only when the transfer has ended, and it is on disk."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import grpc

from paramserver.client.connection.retry import RetryPolicy, open_channel, wait_for_address
from paramserver.snapshots.transfer import FileReceiver
from paramserver.system.disk import sync_folder
from paramserver.system.file_writer import FileWriter, NamedFile
from paramserver.system.new_files import PRIVATE_MODE, write_text
from paramserver.system.temporary import TemporaryFolder
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import BackupServiceStub
from paramserver.wire.errors import ProtocolError, RequestError, StateError, Unreachable
from paramserver.wire.security.backup_key import GAPS_FILE, KEYS_FILE, NAMED_KEYS_FILE, add_key, is_transferable
from paramserver.wire.security.keys import KEY_VARIABLE, own_key, run_key_for
from paramserver.wire.security.named_keys import signer_of
from paramserver.wire.security.printable import printable
from paramserver.wire.versions import MARKER_FILE


class Backup(NamedTuple):
    """The outcome of `back_up`."""

    #: Whether it holds the server's key.
    has_key: bool
    #: What it lacks, and why; empty if it is complete and current.
    gaps: list[str]


def back_up(server: str, target: Path, timeout_s: float, find_gaps: Callable[[Path], list[str]]) -> Backup:
    """Write all that the servers can send to a new folder. `find_gaps` checks the files that have arrived.

    Raises:
        RequestError: if the folder exists or cannot be written, or the server refuses.
        Unreachable: if the coordinator does not answer.
    """
    if os.path.lexists(target):
        raise RequestError(f"{target} exists already: name a new folder for each backup")
    address = wait_for_address(server, timeout_s)
    key = own_key(address)
    # Leave out a local run's key: restoring the backup must never make it the user's key.
    with_key = key is not None and not run_key_for(address)

    def attempt(_left_s: float, accepts_missing_servers: bool = False) -> Backup:
        request = pb.BackupRequest(accepts_missing_servers=accepts_missing_servers)
        with TemporaryFolder(target.parent) as folder, open_channel(address) as channel:
            replies = BackupServiceStub(channel).Backup(request)  # type: ignore[no-untyped-call]
            first = next(replies, pb.BackupResponse())
            if first.signer != (signer_of(key) if key else ""):
                raise RequestError(
                    f"the server at {address} has a different key from yours, and a backup must hold its key: run "
                    f"`paramserver key` on its machine, and set {KEY_VARIABLE} here to the key that it prints"
                )
            gaps = [*first.gaps]
            with FileReceiver(partial(_create, folder), "fetching the backup", first.total_bytes) as receiver:
                for reply in replies:
                    if reply.gaps:
                        gaps += reply.gaps
                    else:
                        receiver.add(reply.path, reply.payload)
                receiver.finish()
            gaps = [printable(gap) for gap in (*gaps, *find_gaps(folder))]
            _finish(folder, with_key, gaps)
            folder.rename(target)
        sync_folder(target.parent)
        return Backup(with_key, gaps)

    try:
        try:
            return RetryPolicy(lambda: address, timeout_s).call(attempt)
        except Unreachable:
            # Only a follower may be missing. Then the other servers' files are worth more than ever.
            with suppress(grpc.RpcError):
                return attempt(0.0, accepts_missing_servers=True)
            raise
    except (OSError, StateError) as error:
        cause = error if isinstance(error, OSError) else error.__cause__
        if not isinstance(cause, OSError):
            raise
        raise RequestError(f"the backup {target} cannot be written: {cause.strerror}") from None


def _finish(backup: Path, with_key: bool, gaps: Sequence[str]) -> None:
    """Add the files that only a backup has, and make all names durable."""
    if gaps:
        write_text(backup / GAPS_FILE, "".join(f"{gap}\n" for gap in gaps), PRIVATE_MODE)
    for name, _, files in os.walk(backup):
        folder = Path(name)
        if with_key and MARKER_FILE in files:
            add_key(folder)
        if KEYS_FILE in files:
            (folder / KEYS_FILE).rename(folder / NAMED_KEYS_FILE)
        sync_folder(folder)


def _create(folder: Path, path: str) -> FileWriter:
    if len(path) > 255 or not all(map(is_transferable, path.split("/"))):
        raise ProtocolError(f"the server has sent the file {path[:255]!r}, which cannot be part of a backup")
    for parent in reversed(Path(path).parents):
        (folder / parent).mkdir(mode=0o700, exist_ok=True)
    return NamedFile(folder / path, PRIVATE_MODE)
