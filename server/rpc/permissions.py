"""Who may call what. `guard.py` enforces this table for every RPC, and docs/security.md shows it."""

from __future__ import annotations

import logging
import math
import time
from typing import NamedTuple

from paramserver.server.rpc.caller import Context, caller
from paramserver.wire.errors import NotAllowed
from paramserver.wire.logs import event
from paramserver.wire.security.certificates import TLS_NAME
from paramserver.wire.security.named_keys import ROOT, Holder, Role, holder_of

log = logging.getLogger(__name__)

_COMPUTE: tuple[Role, ...] = ("worker", "member", "admin")
_READ: tuple[Role, ...] = ("viewer", "member", "admin")
_SUBMIT: tuple[Role, ...] = ("member", "admin")
_ADMINISTER: tuple[Role, ...] = ("admin",)
_ONLY_SERVERS: tuple[Role, ...] = ()

#: The roles that may call each RPC. The server's own key may call all of them. Nobody may call an RPC that is missing.
PERMISSIONS: dict[str, tuple[Role, ...]] = {
    "/paramserver.v1.TrainingService/Train": _COMPUTE,
    "/paramserver.v1.TrainingService/Probe": _COMPUTE,
    "/paramserver.v1.WorkerService/Report": _COMPUTE,
    "/paramserver.v1.ControlService/Status": _READ,
    "/paramserver.v1.ControlService/Watch": _READ,
    "/paramserver.v1.ControlService/Timeline": _READ,
    "/paramserver.v1.ControlService/ListJobs": _READ,
    "/paramserver.v1.ControlService/Submit": _SUBMIT,
    "/paramserver.v1.ControlService/Resume": _SUBMIT,
    "/paramserver.v1.ControlService/Stop": _SUBMIT,
    "/paramserver.v1.ControlService/SetPolicy": _SUBMIT,
    "/paramserver.v1.ControlService/Snapshot": _SUBMIT,
    "/paramserver.v1.ControlService/Pull": _SUBMIT,
    "/paramserver.v1.ControlService/ReadSnapshot": _SUBMIT,
    "/paramserver.v1.ControlService/ReadOutput": _SUBMIT,
    "/paramserver.v1.FileService/WriteProject": _SUBMIT,
    "/paramserver.v1.FileService/WriteResults": _COMPUTE,
    "/paramserver.v1.FileService/ReadFiles": _COMPUTE,
    "/paramserver.v1.ScriptService/SaveState": _COMPUTE,
    "/paramserver.v1.ScriptService/LoadState": _COMPUTE,
    "/paramserver.v1.ScriptService/RunBlock": _COMPUTE,
    "/paramserver.v1.KeyService/AddKey": _ADMINISTER,
    "/paramserver.v1.KeyService/ListKeys": _ADMINISTER,
    "/paramserver.v1.KeyService/RevokeKey": _ADMINISTER,
    "/paramserver.v1.PartitionService/Follow": _ONLY_SERVERS,
    "/paramserver.v1.PartitionService/Read": _ONLY_SERVERS,
    "/grpc.health.v1.Health/Check": _SUBMIT,
    "/grpc.health.v1.Health/Watch": _SUBMIT,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": _SUBMIT,
}

#: The log has at most one line in this many seconds for refusals of the same key and kind.
QUIET_S = 60.0

#: When a refusal was last logged, by key and kind. Peers cannot invent either of them, so this stays small.
_logged_at: dict[tuple[str, str], float] = {}


class Identity(NamedTuple):
    """The key with which a caller has connected."""

    name: str
    role: Role


#: The server's own key.
ADMIN = Identity(ROOT, "admin")


def named_key_of(context: Context) -> Holder | None:
    """Return the named key that the caller has proved in the handshake.

    Returns:
        None if the caller has the server's own key, or the server runs with `--insecure`.

    Raises:
        NotAllowed: if the certificate is of neither kind.
    """
    auth = context.auth_context()
    if b"ssl" not in auth.get("transport_security_type", ()):
        return None
    subject = b" ".join(auth.get("x509_common_name", ())).decode(errors="replace")
    if subject == TLS_NAME:
        return None
    if (holder := holder_of(subject)) is None:
        raise NotAllowed(f"this server does not understand the certificate for {subject!r}: it may need an upgrade")
    return holder


def identity_of(context: Context) -> Identity:
    """Return the key of the caller."""
    holder = named_key_of(context)
    return ADMIN if holder is None else Identity(holder.name, holder.role)


def check_role(holder: Holder | None, method: str) -> None:
    """Check that a key may call an RPC; `holder` is the result of `named_key_of`.

    Raises:
        NotAllowed: if it may not.
    """
    if method not in PERMISSIONS:
        raise NotAllowed(f"no key may call {method}, because it is missing from the table of permissions")
    roles = PERMISSIONS[method]
    if holder is not None and holder.role not in roles:
        choices = ", ".join((*roles[:-2], " or ".join(roles[-2:])))
        needed = f"the role {choices}" if roles else "the server's own key"
        raise NotAllowed(
            f"the key {holder.name} has the role {holder.role}, but {method.rpartition('/')[2]} needs {needed}"
        )


def check_owner(context: Context, job: str, owner: str) -> None:
    """Check that the caller may control and read the job named `job`, which belongs to the key named `owner`.

    Raises:
        NotAllowed: if it may not.
    """
    key = identity_of(context)
    if key.role != "admin" and key.name != owner:
        error = NotAllowed(
            f"job {job} belongs to the key {owner}, and yours is {key.name} with the role {key.role}: ask its owner "
            "or an admin"
        )
        log_refusal(context, key.name, "owner", error)
        raise error


def check_may_run(context: Context, job: str, owner: str) -> None:
    """Check that the caller may run the processes of a script, which read and write its state; as `check_owner`."""
    if identity_of(context).role != "worker":
        check_owner(context, job, owner)


def log_refusal(context: Context, key: str, kind: str, error: NotAllowed) -> None:
    """Log a refusal, unless this key has had one of the same kind within `QUIET_S`."""
    now = time.monotonic()
    if now - _logged_at.get((key, kind), -math.inf) >= QUIET_S:
        _logged_at[key, kind] = now
        where = caller(context)
        fields = event("call_refused", key=key, address=where, reason=str(error))
        log.warning("a call from %s was refused: %s", where, error, extra=fields)
