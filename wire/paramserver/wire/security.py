"""The shared key: processes that have it can connect to each other. Others are refused in the TLS handshake.

A process can accept more keys than its own: an old one for a week after `paramserver key --new`, and one that was made
for a single run. `wire/certificates.py` derives certificates from them. docs/security.md says what this protects.
"""

from __future__ import annotations

import base64
import hmac
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

from paramserver.wire.certificates import FOREVER, Certificate, Key, certificate_for
from paramserver.wire.errors import RequestError
from paramserver.wire.new_files import PRIVATE, atomically, write_text

#: Environment variables with the key, and with the path of a file that holds it.
KEY_VARIABLE = "PARAMSERVER_KEY"
FILE_VARIABLE = "PARAMSERVER_KEY_FILE"

#: Environment variable with further keys that this process and its children accept. Each belongs to one run, whose
#: processes on other machines use it instead of the user's key.
RUN_VARIABLE = "PARAMSERVER_RUN_KEY"

#: Value of `KEY_VARIABLE` for connections without encryption and without a key, as `--insecure` sets it.
INSECURE = "insecure"

#: How long an old key can still be used after `paramserver key --new`.
CHANGE = timedelta(days=7)

#: The keys of `use_key_for`, by address.
_of_servers: dict[str, bytes] = {}

_KEY_BYTES = 32

#: Minimum number of distinct bytes in a key. A random key has fewer with a probability below 10^-15.
_DIFFERENT_BYTES = 16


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
        _of_servers[server] = _decode(key, server)
    else:
        _of_servers.pop(server, None)


def own_key(server: str = "") -> bytes | None:
    """Return the key to use for `server`, by default this process's own; None if it connects without a key.

    Raises:
        RequestError: if there is no key, or it is malformed.
    """
    if server in _of_servers:
        return _of_servers[server]
    text = os.environ.get(KEY_VARIABLE)
    if text == INSECURE:
        return None
    if text:
        return _decode(text.strip(), KEY_VARIABLE)
    path = key_file()
    try:
        return _decode(_read(path).strip(), str(path))
    except FileNotFoundError:
        raise RequestError(
            f"there is no key at {path}, and {KEY_VARIABLE} is not set. Run `paramserver key` on the server's machine, "
            f"and set {KEY_VARIABLE} here to the key that it prints"
        ) from None


def own_certificate(server: str = "", only_as_client: bool = False) -> Certificate | None:
    """Return the certificate to use for `server`, by default this process's own; None if it connects without a key.

    Raises:
        RequestError: if there is no key, or it is malformed.
    """
    key = own_key(server)
    if key is None:
        return None
    if server in _of_servers:
        return certificate_for(key)
    now = datetime.now(UTC)
    others = [old for old in _old_keys() if old.until > now]
    # Run keys come last: if one of the user's authorities signed a run's authority, that key would open all servers.
    others += [
        Key(_decode(run, RUN_VARIABLE), FOREVER) for run in dict.fromkeys(os.environ.get(RUN_VARIABLE, "").split())
    ]
    return certificate_for(key, tuple(other for other in others if other.secret != key), only_as_client)


def ensure_key() -> None:
    """Create a key if the user has none. If it cannot be saved, only this process and its children use it.

    Raises:
        RequestError: if the user's key is malformed.
    """
    if os.environ.get(KEY_VARIABLE) or key_file().exists():
        own_key()
        return
    try:
        write_key(key_file(), new_key())
    except OSError:
        os.environ[KEY_VARIABLE] = new_key()


def new_key() -> str:
    """Return a random key as text."""
    return _encode(secrets.token_bytes(_KEY_BYTES))


def encoded_key() -> str:
    """Return this process's key as text, or `INSECURE`."""
    key = own_key()
    return INSECURE if key is None else _encode(key)


def write_key(path: Path, key: str, replace: bool = False) -> None:
    """Write a key to a file that only its owner can read. Keep an existing key, unless `replace`.

    Raises:
        OSError: if the file cannot be written.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with atomically(path, PRIVATE, replace) as file:
        file.write(f"{key}\n".encode())


def change_key() -> datetime | None:
    """Give the user a new key. Return when the old key expires; None if the old key is unusable.

    Raises:
        OSError: if the files cannot be written.
    """
    path, until = key_file(), None
    try:
        old = encoded_key()
        kept = "".join(f"{_encode(key.secret)} {key.until.isoformat()}\n" for key in _old_keys())
    except RequestError:
        # Others know this key, or could guess it.
        old = kept = ""
    if old:
        until = datetime.now(UTC).replace(microsecond=0) + CHANGE
        write_text(old_key_file(), f"{old} {until.isoformat()}\n{kept}", PRIVATE)
    write_key(path, new_key(), replace=True)
    return until


def old_key_file() -> Path:
    """Return the file of the user's earlier keys: one on each line with its expiry time, the newest first."""
    path = key_file()
    return path.with_name(f"{path.name}.old")


def sign(text: str) -> str:
    """Return a signature of the text with this process's key (HMAC-SHA256); empty without a key."""
    key = own_key()
    return "" if key is None else _signature(key, text)


@contextmanager
def run_key(purpose: str) -> Iterator[str]:
    """Yield a derived key that is always the same for the same purpose. It does not reveal this process's key.

    Until the block ends, this process and its children accept it beside their own key.
    """
    signature = sign(f"key for {purpose}")
    if not signature:
        yield INSECURE
        return
    key = _encode(bytes.fromhex(signature))
    os.environ[RUN_VARIABLE] = f"{os.environ.get(RUN_VARIABLE, '')} {key}".strip()
    try:
        yield key
    finally:
        # Another run may have added or removed its key meanwhile.
        others = os.environ.pop(RUN_VARIABLE).split()
        others.remove(key)
        if others:
            os.environ[RUN_VARIABLE] = " ".join(others)


def is_signed(text: str, signature: str) -> bool:
    """Say whether a text was signed with this process's key, or with one of the user's earlier keys."""
    key = own_key()
    if key is None or not signature:
        return False
    keys = [key, *(old.secret for old in _old_keys())]
    return any(hmac.compare_digest(_signature(each, text), signature) for each in keys)


def _signature(key: bytes, text: str) -> str:
    return hmac.new(key, text.encode(), "sha256").hexdigest()


def _old_keys() -> list[Key]:
    """Return the user's earlier keys, including those that can no longer be used to connect."""
    if os.environ.get(KEY_VARIABLE):
        return []
    path = old_key_file()
    try:
        lines = _read(path).splitlines()
    except FileNotFoundError:
        return []
    try:
        return [Key(_decode(key, str(path)), datetime.fromisoformat(until)) for key, until in map(str.split, lines)]
    except ValueError:
        raise RequestError(f"{path} is damaged: delete it. The old keys are then no longer accepted") from None


def _read(path: Path) -> str:
    """Read a file with keys.

    Raises:
        FileNotFoundError: if there is none.
        RequestError: if it cannot be read, or other users can read or change it.
    """
    try:
        with path.open(encoding="ascii", errors="replace") as file:
            status = os.fstat(file.fileno())
            text = file.read()
    except FileNotFoundError:
        raise
    except OSError as error:
        raise RequestError(f"the key {path} cannot be read: {error.strerror}") from None
    # The same rule as in ssh, except for root: secrets in containers belong to root, often with mode 644.
    is_own = status.st_uid == os.geteuid() != 0
    if status.st_mode & (0o066 if is_own else 0o022):
        raise RequestError(
            f"other users can {'change' if status.st_mode & 0o022 else 'read'} the key {path}, which has mode "
            f"{status.st_mode & 0o777:o}. To prevent this, run `chmod {'600' if is_own else 'go-w'} {path}`. If "
            "somebody may already have done it, also run `paramserver key --new`"
        )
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
    if len(set(key)) < _DIFFERENT_BYTES:
        way = "run `paramserver key --new`" if where != KEY_VARIABLE else f"unset {where} and run `paramserver key`"
        raise RequestError(f"the key in {where} is not random, so others could guess it. To make a random one, {way}")
    return key
