"""The files that only a backup has, above all the server's key. The client adds its own copy, so it is never sent."""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path

from paramserver.system.disk import sync_folder
from paramserver.wire.errors import StateError
from paramserver.wire.security import keys

log = logging.getLogger(__name__)

# The files of the key and of the earlier keys, in the state directory of a backup.
KEY_FILE = "server.key"
OLD_KEYS_FILE = "server.key.old"

#: The list of named keys in a state directory.
KEYS_FILE = "keys.json"

#: That list in a backup. No server reads it, because some of its keys may have been revoked since.
NAMED_KEYS_FILE = "named-keys.json"

#: Says what a backup lacks, with one line for each gap. A complete backup has no such file.
GAPS_FILE = "incomplete.txt"

_ONLY_IN_BACKUPS = KEY_FILE, OLD_KEYS_FILE, NAMED_KEYS_FILE, GAPS_FILE


def is_transferable(name: str) -> bool:
    """Return whether a server may send a file or folder: its name must be plain, and not one that only backups have."""
    return bool(re.fullmatch(r"[\w-]+(\.[\w-]+)*", name, re.ASCII)) and name.lower() not in _ONLY_IN_BACKUPS


def add_key(state: Path) -> None:
    """Copy the user's key into a state directory, with the earlier keys that named keys may still depend on."""
    keys.write_key(state / KEY_FILE, keys.encoded_key())
    if not os.environ.get(keys.KEY_VARIABLE):
        _copy(keys.old_key_file(), state / OLD_KEYS_FILE)


def restore_key(state: Path) -> None:
    """If a state directory comes from a backup, move its key to the user's key file.

    Raises:
        RequestError: if the user has a different key, or the key cannot be moved.
    """
    saved = state / KEY_FILE
    key_file = keys.key_file()
    env_key = os.environ.get(keys.KEY_VARIABLE)
    is_backup = os.path.exists(saved) and os.path.exists(state / "server.json")
    if (
        not is_backup
        or env_key == keys.INSECURE
        or os.environ.get(keys.RUN_VARIABLE)
        or key_file.resolve() == saved.resolve()
    ):
        return
    try:
        key = keys.read_key(saved)
        if not env_key and not key_file.exists():
            _copy(state / OLD_KEYS_FILE, keys.old_key_file())
            keys.write_key(key_file, key)
            sync_folder(key_file.parent)
            log.info("the key of the backup is now in %s", key_file)
        if keys.encoded_key() != key:
            advice = f"unset {keys.KEY_VARIABLE}" if env_key else f"set {keys.FILE_VARIABLE} to a new file"
            raise StateError(
                f"{state} is the backup of a server whose key differs from the one in "
                f"{keys.KEY_VARIABLE if env_key else key_file}, so its workers and named keys would be locked out. "
                f"To use the key of the backup, {advice}. To keep yours, delete {saved}"
            )
        # Delete the backup's key files, or the server would refuse to start after the next key rotation.
        (state / OLD_KEYS_FILE).unlink(missing_ok=True)
        saved.unlink()
    except OSError as error:
        raise StateError(f"the key {saved} cannot be moved to {key_file}: {error.strerror}") from None


def _copy(source: Path, target: Path) -> None:
    if source.exists() and (text := source.read_text(encoding="ascii", errors="replace").strip()):
        keys.write_key(target, text)
