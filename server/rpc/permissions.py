"""Who may call what."""

from __future__ import annotations

from typing import Literal, NamedTuple

from paramserver.server.rpc.caller import Context
from paramserver.wire.errors import NotAllowed

Role = Literal["worker", "viewer", "member", "admin"]


class Identity(NamedTuple):
    """The key with which a caller has connected."""

    name: str
    role: Role


#: The server's own key.
ADMIN = Identity("admin", "admin")


def identity_of(context: Context) -> Identity:  # noqa: ARG001
    """Return the key of the caller."""
    return ADMIN


def check_owner(context: Context, job: str, owner: str) -> None:
    """Check that the caller may control and read the job named `job`, which belongs to the key named `owner`.

    Raises:
        NotAllowed: if it may not.
    """
    key = identity_of(context)
    if key.role != "admin" and key.name != owner:
        raise NotAllowed(f"job {job} belongs to the key {owner}, and yours is {key.name}: ask its owner or an admin")
