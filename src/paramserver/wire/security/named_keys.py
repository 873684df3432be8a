"""Named keys: one line of text with which a process proves a name and a role, but cannot act as a server.

The text is `NAME:ROLE:ID:DATA`. The data holds a secret, the certificate that the server's authority has signed for
it, and the certificate of that authority. The subject of the first certificate is `NAME:ROLE:ID`.
"""

from __future__ import annotations

import base64
import hmac
import re
import secrets
import zlib
from functools import lru_cache
from typing import Literal, NamedTuple, cast, get_args

from paramserver.wire.errors import RequestError, did_you_mean
from paramserver.wire.security.certificates import SECRET_BYTES, Certificate, issue, read_issued

Role = Literal["worker", "viewer", "member", "admin"]
ROLES: tuple[Role, ...] = get_args(Role)

#: The name of the server's own key.
ROOT = "admin"

#: A subject has at most 64 characters (RFC 5280, appendix A.1).
_NAME = "[a-z0-9][a-z0-9._-]{0,31}"
_SUBJECT = re.compile(f"({_NAME}):({'|'.join(ROLES)}):([0-9a-f]{{16}})")


class Holder(NamedTuple):
    """The identity stated in a named key's certificate."""

    name: str
    role: Role
    #: 16 hexadecimal digits. A later key of a server has a higher id.
    id: str

    def __str__(self) -> str:
        return ":".join(self)


class NamedKey(NamedTuple):
    """A parsed named key, including its secret."""

    text: str
    holder: Holder
    secret: bytes
    certificate: Certificate


def new_holder(name: str, role: str, number: int) -> Holder:
    """Return the holder of a new key, whose id is `number`.

    Raises:
        RequestError: if the name or the role is not allowed.
    """
    if not re.fullmatch(_NAME, name):
        raise RequestError(
            f"{name[:80]!r} cannot be the name of a key: use 1 to 32 lowercase letters, digits, '.', '-' and '_', and "
            "begin with a letter or digit"
        )
    if name == ROOT:
        raise RequestError(f"{ROOT} is the name of the server's own key: choose another name")
    if role not in ROLES:
        raise RequestError(f"{role[:80]!r} is not a role{did_you_mean(role, ROLES) or '.'} Allowed: {', '.join(ROLES)}")
    return Holder(name, role, f"{number:016x}")


def holder_of(subject: str) -> Holder | None:
    """Return the holder that the subject of a certificate names; None if it is not that of a named key."""
    match = _SUBJECT.fullmatch(subject)
    return None if match is None else Holder(match[1], cast(Role, match[2]), match[3])


def signer_of(server_key: bytes) -> str:
    """Return a text that identifies a server's key without revealing it, see `KeyEntry.signer`."""
    return hmac.new(server_key, b"signer of named keys", "sha256").hexdigest()[:16]


def new_named_key(server_key: bytes, holder: Holder) -> str:
    """Return the text of a new key, signed by the authority of a server's key."""
    secret = secrets.token_bytes(SECRET_BYTES)
    certificate, authority = issue(server_key, str(holder), secret)
    # Compression makes the line shorter, and its checksum reveals an incomplete copy.
    data = zlib.compress(secret + len(certificate).to_bytes(2, "big") + certificate + authority, 9)
    return f"{holder}:{base64.urlsafe_b64encode(data).decode().rstrip('=')}"


@lru_cache(maxsize=16)
def read_named_key(text: str, where: str) -> NamedKey:
    """Parse a named key. Only a server can tell whether it is valid.

    Raises:
        RequestError: if it is incomplete or was changed. The message names `where`.
    """
    subject, _, encoded = text.rpartition(":")
    try:
        data = zlib.decompress(base64.urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4)))
        secret = data[:SECRET_BYTES]
        start = SECRET_BYTES + 2
        end = start + int.from_bytes(data[SECRET_BYTES:start], "big")
        signed, certificate = read_issued(secret, data[start:end], data[end:])
        if signed == subject and (holder := holder_of(subject)) is not None:
            return NamedKey(text, holder, secret, certificate)
    except (ValueError, zlib.error):
        pass
    raise RequestError(
        f"the named key in {where} is incomplete or was changed. Copy the whole line that `paramserver key add` has "
        "printed, or ask an admin of the server for a new key"
    )
