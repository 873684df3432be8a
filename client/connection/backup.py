"""Fetches a backup from a running server. The folder appears only when it is complete and on disk."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

from paramserver.client.connection.retry import RetryPolicy, open_channel, wait_for_address
from paramserver.snapshots.transfer import FileReceiver
from paramserver.system.disk import sync_folder
from paramserver.system.file_writer import FileWriter, NamedFile
from paramserver.system.new_files import PRIVATE_MODE
from paramserver.system.temporary import TemporaryFolder
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import BackupServiceStub
from paramserver.wire.errors import ProtocolError, RequestError, StateError
from paramserver.wire.security.backup_key import add_key, is_transferable
from paramserver.wire.security.keys import KEY_VARIABLE, own_key, run_key_for
from paramserver.wire.security.named_keys import signer_of


def back_up(server: str, target: Path, timeout_s: float) -> bool:
    """Write a backup to a new folder, and return whether it holds the server's key.

    Raises:
        RequestError: if the folder exists or cannot be written, or the server refuses.
        Unreachable: if a server does not answer.
    """
    if os.path.lexists(target):
        raise RequestError(f"{target} exists already: name a new folder for each backup")
    address = wait_for_address(server, timeout_s)
    key = own_key(address)
    # Leave out a local run's key: restoring the backup must never make it the user's key.
    with_key = key is not None and not run_key_for(address)

    def attempt(_left_s: float) -> None:
        with TemporaryFolder(target.parent) as folder, open_channel(address) as channel:
            replies = BackupServiceStub(channel).Backup(pb.BackupRequest())  # type: ignore[no-untyped-call]
            first = next(replies, pb.BackupResponse())
            if first.signer != (signer_of(key) if key else ""):
                raise RequestError(
                    f"the server at {address} has a different key from yours, and a backup must hold its key: run "
                    f"`paramserver key` on its machine, and set {KEY_VARIABLE} here to the key that it prints"
                )
            with FileReceiver(partial(_create, folder), "fetching the backup", first.total_bytes) as receiver:
                for reply in replies:
                    receiver.add(reply.path, reply.payload)
                receiver.finish()
            for directory, _, names in os.walk(folder):
                if with_key and "server.json" in names:
                    add_key(Path(directory))
                sync_folder(Path(directory))
            folder.rename(target)
        sync_folder(target.parent)

    try:
        RetryPolicy(lambda: address, timeout_s).call(attempt)
    except (OSError, StateError) as error:
        cause = error if isinstance(error, OSError) else error.__cause__
        if not isinstance(cause, OSError):
            raise
        raise RequestError(f"the backup {target} cannot be written: {cause.strerror}") from None
    return with_key


def _create(folder: Path, path: str) -> FileWriter:
    if len(path) > 255 or not all(map(is_transferable, path.split("/"))):
        raise ProtocolError(f"the server has sent the file {path[:255]!r}, which cannot be part of a backup")
    for parent in reversed(Path(path).parents):
        (folder / parent).mkdir(mode=0o700, exist_ok=True)
    return NamedFile(folder / path, PRIVATE_MODE)
