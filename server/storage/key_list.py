"""The named keys that a server accepts. The list holds no secrets, and a key that is not in it is refused."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from google.protobuf import json_format

from paramserver.server.storage.state_directory import StateDirectory
from paramserver.system.new_files import PRIVATE_MODE, write_text
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotAllowed, NotSaved, RequestError, StateError, Unreachable, did_you_mean
from paramserver.wire.security.backup_key import KEYS_FILE, NAMED_KEYS_FILE
from paramserver.wire.security.named_keys import ROOT, Holder

log = logging.getLogger(__name__)


def read_keys(file: Path) -> list[pb.KeyEntry]:
    """Return the entries of a saved list; none if the file does not exist.

    Raises:
        StateError: if it cannot be read.
    """
    try:
        entries = json_format.Parse(file.read_bytes(), pb.KeyEntries(), ignore_unknown_fields=True).keys
        for entry in entries:
            # Fails if the id is damaged.
            int(entry.id, 16)
    except FileNotFoundError:
        return []
    except (OSError, ValueError, json_format.ParseError) as error:
        raise StateError(
            f"the list of named keys {file} cannot be read: {error}. Restore it from a backup, or delete it and "
            "add the keys again"
        ) from None
    return [*entries]


class KeyList:
    """The newest key of each name.

    Args:
        directory: keeps the list; None: there are no named keys.
        is_copy: this is a follower's list, which `replace` fills with that of the coordinator.

    Raises:
        StateError: if the file cannot be read.
    """

    def __init__(self, directory: StateDirectory | None = None, is_copy: bool = False) -> None:
        self._directory = None if is_copy else directory
        self._is_copy = is_copy
        self.entries: dict[str, pb.KeyEntry] = {}
        #: Called after every change.
        self.on_change: list[Callable[[], None]] = []
        if self._directory is None:
            return
        self.replace(read_keys(self._directory.path / KEYS_FILE))
        if (saved := self._directory.path / NAMED_KEYS_FILE).exists() and not self.entries:
            log.warning(
                "the named keys in %s are not accepted, because a backup cannot know of later revocations. To bring "
                "them back, use `paramserver restore --keys`",
                saved,
            )

    def check(self, holder: Holder) -> None:
        """Check that a key is valid.

        Raises:
            NotAllowed: if it is not.
            Unreachable: if it is newer than a follower's list. The coordinator's list may still be on its way.
        """
        entry = self.entries.get(holder.name)
        if entry is not None and (entry.role, entry.id) == (holder.role, holder.id) and not entry.revoked_s:
            return
        if self._is_copy and int(holder.id, 16) > self._newest():
            raise Unreachable(f"the coordinator has not told this server about the key {holder.name}")
        problem = "is not in the list of this server" if entry is None else "was revoked"
        raise NotAllowed(f"the key {holder.name} (role {holder.role}) {problem}: ask an admin for a new key")

    def next_number(self) -> int:
        """Return a new key id. It is time-based to avoid collisions with ids from other servers or a lost list."""
        return max(time.time_ns(), self._newest() + 1)

    def _newest(self) -> int:
        return max((int(entry.id, 16) for entry in self.entries.values()), default=0)

    def add(self, holder: Holder, signer: str, replace: bool) -> None:
        """Add a key; for `signer` see `KeyEntry`. It takes the place of an earlier key with its name.

        Raises:
            RequestError: if the name has a valid key and `replace` is not set, or the list cannot be saved.
        """
        if self._directory is None:
            raise RequestError("this server would forget a named key when it restarts: start it without --no-state")
        if (before := self.entries.get(holder.name)) is not None and not (before.revoked_s or replace):
            raise RequestError(
                f"there is already a key {holder.name}, with the role {before.role}: choose another name, or use "
                "--replace to revoke that key"
            )
        entry = pb.KeyEntry(name=holder.name, role=holder.role, id=holder.id, added_s=time.time(), signer=signer)
        entries = (self.entries | {holder.name: entry}).values()
        try:
            self._save(entries)
        except OSError as error:
            raise StateError(f"the key is not added: {KEYS_FILE} cannot be written: {error.strerror}") from None
        self.replace(entries)

    def revoke(self, name: str) -> None:
        """Revoke a key at once, and then save the list. Repeating this only saves the list again.

        Raises:
            RequestError: if there is no such key.
            NotSaved: if the list cannot be saved.
        """
        if name == ROOT:
            raise RequestError(f"{ROOT} is the server's own key: change it with `paramserver key --new` on its machine")
        if (entry := self.entries.get(name)) is None:
            advice = did_you_mean(name, self.entries) or ": `paramserver key list` shows all keys"
            raise RequestError(f"the server has no key {name[:80]!r}{advice}")
        entry.revoked_s = entry.revoked_s or time.time()
        self.replace(self.entries.values())
        try:
            self._save(self.entries.values())
        except OSError as error:
            raise NotSaved(
                f"the key {name} is revoked, but a restart would undo that, because {KEYS_FILE} cannot be written: "
                f"{error.strerror}. Repeat the command when the server can write again"
            ) from None

    def replace(self, entries: Iterable[pb.KeyEntry]) -> None:
        """Make these the keys of the list, without saving it."""
        self.entries = {entry.name: entry for entry in entries}
        for notify in self.on_change:
            notify()

    def _save(self, entries: Iterable[pb.KeyEntry]) -> None:
        assert self._directory is not None
        text = json_format.MessageToJson(pb.KeyEntries(keys=entries), preserving_proto_field_name=True)
        write_text(self._directory.path / KEYS_FILE, f"{text}\n", PRIVATE_MODE)
        self._directory.sync()
