"""The user's key: either the key of a server, or a named key that a server has made, see `named_keys.py`.

For a week after `paramserver key --new`, the old key is accepted too. The processes of a local run have a key of their
own and accept no other. `certificates.py` derives certificates from keys. docs/security.md says what this protects.
"""

from __future__ import annotations

import base64
import hmac
import logging
import os
import secrets
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from paramserver.system.new_files import PRIVATE_MODE, atomically, write_text
from paramserver.system.owners import is_own_file, key_exposure
from paramserver.system.processes import RUN_VARIABLE as RUN_VARIABLE
from paramserver.wire.errors import RequestError
from paramserver.wire.security.certificates import Certificate, Key, certificate_for
from paramserver.wire.security.named_keys import ROOT, NamedKey, read_named_key

log = logging.getLogger(__name__)

#: Environment variables with the key, and with the path of a file that holds it.
KEY_VARIABLE = "PARAMSERVER_KEY"
FILE_VARIABLE = "PARAMSERVER_KEY_FILE"

#: Value of `KEY_VARIABLE` for connections without encryption and without a key, as `--insecure` sets it.
INSECURE = "insecure"

#: How long an old key can still be used after `paramserver key --new`.
KEY_ROTATION_GRACE = timedelta(days=7)

#: The keys of `use_key_for`, by address.
_keys_by_server: dict[str, bytes] = {}

_KEY_BYTES = 32

#: Minimum number of distinct bytes in a key. A random key has fewer with a probability below 10^-15.
_MIN_DISTINCT_BYTES = 16


def key_file() -> Path:
    """Return the file of the user's key."""
    named = os.environ.get(FILE_VARIABLE)
    if named:
        return Path(named)
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "paramserver" / "key"


def use_no_key() -> None:
    """Turn off encryption and the key, in this process and in those that it starts from now on."""
    os.environ[KEY_VARIABLE] = INSECURE


def use_key_for(server: str, key: str) -> None:
    """Use a separate key for the server at an address; with an empty key, use this process's key again."""
    if key:
        _keys_by_server[server] = _decode(key, server)
    else:
        _keys_by_server.pop(server, None)


def run_key_for(server: str) -> str:
    """Return the key that `use_key_for` has set for a server; empty if there is none."""
    return _encode(_keys_by_server[server]) if server in _keys_by_server else ""


def key_beside(address_file: Path) -> Path:
    """Return the file in which a run keeps the key for the server in an address file."""
    return address_file.with_name(f"{address_file.name}.key")


def use_key_beside(address_file: Path, server: str) -> None:
    """Use the key of `key_beside` for a server, if this user has written one.

    Raises:
        RequestError: if it is malformed, or other users can read it.
    """
    file = key_beside(address_file)
    with suppress(OSError):
        # Ignore a file owned by another user, whose key would make this process trust their server.
        if is_own_file(file):
            _keys_by_server[server] = _decode(_read(file).strip(), str(file))


def own_key(server: str = "") -> bytes | None:
    """Return the key to use for `server`, by default this process's own; None if it connects without a key.

    Raises:
        RequestError: if there is no key, or it is malformed.
    """
    return _run_key(server) or _user_key()


def lacks_key(server: str) -> bool:
    """Return whether this process has no key at all for a server, not even a malformed one."""
    is_given = server in _keys_by_server or os.environ.get(RUN_VARIABLE) or os.environ.get(KEY_VARIABLE)
    return not is_given and not os.path.exists(key_file())


def _run_key(server: str) -> bytes | None:
    """Return the key of the run that a server or this process belongs to; None if there is none."""
    if server in _keys_by_server:
        return _keys_by_server[server]
    text = os.environ.get(RUN_VARIABLE, "").strip()
    if not text.startswith("@"):
        return _decode(text, RUN_VARIABLE) if text else None
    try:
        return _decode(_read(Path(text[1:])).strip(), text[1:])
    except FileNotFoundError:
        raise RequestError(f"the key of the run is missing: {text[1:]}") from None


def named_key() -> NamedKey | None:
    """Return the user's key if it is a named one.

    Raises:
        RequestError: if there is no key, or it is malformed.
    """
    key = _read_user_key()
    return key if isinstance(key, NamedKey) else None


def own_name(server: str) -> str:
    """Return the name of the key that is used for `server`. Raises as `own_key`."""
    if _run_key(server):
        return ROOT
    key = named_key()
    return ROOT if key is None else key.holder.name


def _user_key() -> bytes | None:
    key = _read_user_key()
    return key.secret if isinstance(key, NamedKey) else key


def _read_user_key() -> bytes | NamedKey | None:
    text = os.environ.get(KEY_VARIABLE)
    where = KEY_VARIABLE
    if text == INSECURE:
        return None
    path = key_file()
    try:
        if not text:
            text = _read(path)
            where = str(path)
    except FileNotFoundError:
        raise RequestError(
            f"there is no key at {path}, and {KEY_VARIABLE} is not set. Run `paramserver key` on the server's machine, "
            f"and set {KEY_VARIABLE} here to the key that it prints. If the server runs on this machine, start it "
            "first: it creates the key"
        ) from None
    return read_named_key(text.strip(), where) if ":" in text else _decode(text.strip(), where)


def own_certificate(server: str = "", only_as_client: bool = False) -> Certificate | None:
    """Return the certificate to use for `server`, by default this process's own; None if it connects without a key.

    Raises:
        RequestError: if there is no key, or it is malformed.
    """
    if key := _run_key(server):
        return certificate_for(key)
    user_key = _read_user_key()
    if user_key is None:
        return None
    if isinstance(user_key, NamedKey):
        return user_key.certificate
    return certificate_for(user_key, _valid_old_keys(user_key), only_as_client)


def accepted_keys() -> tuple[bytes, ...]:
    """Return the key of this process, and then the old keys that it still accepts; empty if it has no key.

    Raises:
        RequestError: if there is no key, or it is malformed.
    """
    if key := _run_key(""):
        return (key,)
    user_key = _user_key()
    if user_key is None:
        return ()
    return (user_key, *(old.secret for old in _valid_old_keys(user_key)))


def _valid_old_keys(user_key: bytes) -> tuple[Key, ...]:
    return tuple(old for old in _old_keys() if old.secret != user_key)


def ensure_key() -> None:
    """Create a key if the user has none.

    Raises:
        RequestError: if the user's key is malformed, or a new one cannot be saved.
    """
    if fault := _create_key():
        raise RequestError(f"{fault}. Set {FILE_VARIABLE} to a file that can be written, or {KEY_VARIABLE} to a key")


def ensure_server_key() -> None:
    """Make sure that this process has a key with which it can serve: that of its run, or else the user's.

    Raises:
        RequestError: as `ensure_key`, and if the user's key is a named one.
    """
    if _run_key(""):
        return
    ensure_key()
    if (key := named_key()) is not None:
        raise RequestError(
            f"your key {key.holder.name} is a named key, which can use a server but cannot run one. For a server of "
            f"your own, unset {KEY_VARIABLE} and set {FILE_VARIABLE} to a new file: the server creates its key there"
        )


def ensure_key_for_run() -> None:
    """Create a key to derive a run's key from. If it cannot be saved, warn, and keep it until this process ends.

    Raises:
        RequestError: if the user's key is malformed.
    """
    if fault := _create_key():
        os.environ[KEY_VARIABLE] = new_key()
        log.warning(
            "%s. Training works, but after an interruption the run has another key, so its other machines must be "
            "started again. To change that, set %s to a file that can be written",
            fault,
            FILE_VARIABLE,
        )


def _create_key() -> str:
    """Create a key if the user has none. Return why it cannot be saved; usually empty."""
    path = key_file()
    if os.environ.get(KEY_VARIABLE) or os.path.exists(path):
        _user_key()
        return ""
    try:
        write_key(path, new_key())
    except OSError as error:
        return f"a new key cannot be saved in {path}: {error.strerror}"
    return ""


def new_key() -> str:
    """Return a random key as text."""
    return _encode(secrets.token_bytes(_KEY_BYTES))


def encoded_key() -> str:
    """Return the user's key as text, or `INSECURE`."""
    key = _read_user_key()
    if isinstance(key, NamedKey):
        return key.text
    return INSECURE if key is None else _encode(key)


def read_key(path: Path) -> str:
    """Return the server's key in a file, as text.

    Raises:
        RequestError: if it is malformed, or other users can read or change it.
    """
    return _encode(_decode(_read(path).strip(), str(path)))


def write_key(path: Path, key: str, replace: bool = False) -> None:
    """Write a key to a file that only its owner can read. Keep an existing key, unless `replace`.

    Raises:
        OSError: if the file cannot be written.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with atomically(path, PRIVATE_MODE, replace) as file:
        file.write(f"{key}\n".encode())


def change_key() -> datetime | None:
    """Give the user a new key. Return when the old key expires; None if the old key is unusable.

    Raises:
        OSError: if the files cannot be written.
        RequestError: if the user's key is a named one.
    """
    path = key_file()
    until = None
    try:
        old = encoded_key()
        older_lines = "".join(f"{_encode(key.secret)} {key.until.isoformat()}\n" for key in _old_keys())
    except RequestError:
        # Give the old key no grace period: it may be exposed or guessable.
        old = older_lines = ""
    if ":" in old:
        raise RequestError(
            f"{path} holds a named key, which only its server can renew: ask an admin to run `paramserver key add` "
            "with --replace"
        )
    if old:
        until = datetime.now(UTC).replace(microsecond=0) + KEY_ROTATION_GRACE
        write_text(old_key_file(), f"{old} {until.isoformat()}\n{older_lines}", PRIVATE_MODE)
    write_key(path, new_key(), replace=True)
    return until


def old_key_file() -> Path:
    """Return the file of the user's earlier keys: one on each line with its expiry time, the newest first."""
    path = key_file()
    return path.with_name(f"{path.name}.old")


def derive_key(purpose: str) -> str:
    """Return a key that depends only on the user's key and the purpose, and reveals neither; empty without a key."""
    key = _user_key()
    return "" if key is None else _encode(hmac.digest(key, f"key for {purpose}".encode(), "sha256"))


def _old_keys() -> list[Key]:
    """Return the user's earlier keys that have not expired."""
    if os.environ.get(KEY_VARIABLE):
        return []
    path = old_key_file()
    try:
        lines = _read(path).splitlines()
    except FileNotFoundError:
        return []
    try:
        keys = [Key(_decode(key, str(path)), datetime.fromisoformat(until)) for key, until in map(str.split, lines)]
        return [key for key in keys if key.until > datetime.now(UTC)]
    except (ValueError, TypeError):
        raise RequestError(f"{path} is damaged: delete it. The old keys are then no longer accepted") from None


def _read(path: Path) -> str:
    """Read a file with keys.

    Raises:
        FileNotFoundError: if there is none.
        RequestError: if it cannot be read, or other users can read or change it.
    """
    try:
        with path.open(encoding="ascii", errors="replace") as file:
            exposure = key_exposure(path, file.fileno())
            text = file.read()
    except FileNotFoundError:
        raise
    except OSError as error:
        raise RequestError(f"the key {path} cannot be read: {error.strerror}") from None
    if exposure:
        raise RequestError(f"{exposure}. If somebody may already have done it, also run `paramserver key --new`")
    return text


def _encode(key: bytes) -> str:
    return base64.urlsafe_b64encode(key).decode().rstrip("=")


def _decode(text: str, where: str) -> bytes:
    try:
        key = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except ValueError:
        key = b""
    if len(key) != _KEY_BYTES:
        raise RequestError(
            f"{where} does not contain a valid key. A key has 43 characters: letters, digits, '-' and '_'. To get it, "
            "run `paramserver key` on the server's machine"
        )
    if len(set(key)) < _MIN_DISTINCT_BYTES:
        advice = "run `paramserver key --new`" if where != KEY_VARIABLE else f"unset {where} and run `paramserver key`"
        raise RequestError(
            f"the key in {where} is not random, so others could guess it. To make a random one, {advice}"
        )
    return key
