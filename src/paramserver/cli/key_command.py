"""The command `key`: shows, changes and exports your key, and manages the named keys of a server."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer

from paramserver.cli.output import print_json
from paramserver.cli.server_commands import TIMEOUT_S, AsJson, Server
from paramserver.client.connection.retry import RetryPolicy, open_channel, wait_for_address
from paramserver.system.new_files import PRIVATE_MODE, atomically
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import KeyServiceStub
from paramserver.wire.errors import RequestError
from paramserver.wire.security.keys import (
    KEY_VARIABLE,
    change_key,
    encoded_key,
    ensure_key,
    key_file,
    old_key_file,
    own_certificate,
    write_key,
)
from paramserver.wire.security.named_keys import ROLES, read_named_key
from paramserver.wire.security.printable import make_printable

#: File names of the three parts of a certificate, as gRPC and OpenSSL call them.
_PEM_NAMES = ("client.key", "client.crt", "ca.crt")

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the key, such as alice or lab-laptop.")]

key_app = typer.Typer()


@key_app.callback(invoke_without_command=True)
def key(
    context: typer.Context,
    new: Annotated[
        bool, typer.Option("--new", help="Create a new key first. The old one is accepted for another week.")
    ] = False,
    pem: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Write a certificate for other tools, such as grpcurl, to this directory."),
    ] = None,
) -> None:
    """Print your key, or manage the named keys of a server.

    Keep your key secret: anyone who has it can do everything that you can. Give other people a named key instead.
    """
    if context.invoked_subcommand is not None:
        if new or pem is not None:
            raise RequestError(f"--new and --pem cannot be combined with `key {context.invoked_subcommand}`")
        return
    if new:
        if KEY_VARIABLE in os.environ:
            raise RequestError(f"the key comes from {KEY_VARIABLE}, so --new cannot change it")
        try:
            until = change_key()
        except OSError as error:
            raise RequestError(f"the key {key_file()} cannot be written: {error.strerror}") from None
        if until is not None:
            print(
                f"the old key is accepted until {until:%Y-%m-%d %H:%M} UTC; to reject it now, delete {old_key_file()}",
                file=sys.stderr,
            )
    ensure_key()
    certificate = own_certificate(only_as_client=True)
    if certificate is None:
        raise RequestError(f"{KEY_VARIABLE} is set to connect without a key, so there is no key to show")
    if pem is None:
        print(encoded_key())
        return
    try:
        pem.mkdir(parents=True, exist_ok=True)
        for name, content in zip(_PEM_NAMES, certificate, strict=True):
            with atomically(pem / name, PRIVATE_MODE) as file:
                file.write(content)
    except OSError as error:
        raise RequestError(f"{pem}: {error.strerror}") from None
    print(f"{', '.join(_PEM_NAMES)} in {pem}; the name in the server's certificate is 'paramserver'", file=sys.stderr)


@key_app.command()
def add(
    name: Name,
    role: Annotated[str, typer.Option("--role", metavar="ROLE", help=f"What the key allows: {', '.join(ROLES)}.")],
    replace: Annotated[bool, typer.Option("--replace", help="If the name has a key, revoke that key.")] = False,
    file: Annotated[
        Path | None,
        typer.Option(metavar="PATH", help="Write the key to this file, unless it has this name's valid key already."),
    ] = None,
    server: Server = "",
) -> None:
    """Make a named key and print it. The server cannot show it again."""
    if file is not None and _has_valid_key(file, name, role, server):
        print(f"{file} has the key {name} already", file=sys.stderr)
        return
    text = _call(server, "AddKey", pb.AddKeyRequest(name=name, role=role, replace=replace)).key
    if file is None:
        print(read_named_key(text, "the server's answer").text)
        print(f"give this line to {name}, who sets {KEY_VARIABLE} to it", file=sys.stderr)
        return
    try:
        write_key(file, text, replace=True)
    except OSError as error:
        raise RequestError(f"{file}: {error.strerror}. The key is lost: add it again with --replace") from None
    print(f"the key {name} is in {file}", file=sys.stderr)


@key_app.command("list")
def list_keys(server: Server = "", as_json: AsJson = False) -> None:
    """Show the named keys of a server."""
    reply = _call(server, "ListKeys", pb.ListKeysRequest())
    rows = [
        {
            "name": entry.name,
            "role": entry.role,
            "state": _key_state(entry, reply.signer),
            "added": _format_time(entry.added_s),
        }
        for entry in reply.keys
    ]
    if as_json:
        print_json({"keys": rows})
    elif not rows:
        print("the server has no named keys; make one with `paramserver key add NAME --role ROLE`")
    else:
        width = max(len("name"), *(len(row["name"]) for row in rows))
        for row in ({column: column for column in rows[0]}, *rows):
            print(f"{row['name']:{width}}  {row['role']:6}  {row['state']:8}  {row['added']}")


@key_app.command()
def revoke(name: Name, server: Server = "") -> None:
    """Refuse a named key from now on, and disconnect everybody who uses it. Its jobs continue."""
    _call(server, "RevokeKey", pb.RevokeKeyRequest(name=name))
    print(f"the key {name} is revoked")


def _has_valid_key(file: Path, name: str, role: str, server: str) -> bool:
    """Return whether a file has the valid key of this name and role.

    Raises:
        RequestError: if it holds anything but a key of this name. It could be the server's own key.
    """
    text = ""
    with suppress(OSError):
        text = file.read_text(encoding="ascii", errors="replace").strip()
    if not text:
        return False
    if not text.startswith(f"{name}:"):
        raise RequestError(f"{file} exists and does not hold a key of {name}: choose another file")
    reply = _call(server, "ListKeys", pb.ListKeysRequest())
    holder = read_named_key(text, str(file)).holder
    return holder.role == role and any(
        (entry.name, entry.id, _key_state(entry, reply.signer)) == (name, holder.id, "valid") for entry in reply.keys
    )


def _key_state(entry: pb.KeyEntry, signer: str) -> str:
    if entry.revoked_s:
        return "revoked"
    return "valid" if entry.signer == signer else "outdated"


def _format_time(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M} UTC"


def _call(server: str, method: str, request: Any) -> Any:
    address = wait_for_address(server, TIMEOUT_S)
    with open_channel(address) as channel:
        stub = KeyServiceStub(channel)  # type: ignore[no-untyped-call]
        reply = RetryPolicy(lambda: address, TIMEOUT_S).call(lambda _: getattr(stub, method)(request))
    make_printable(reply)
    return reply
