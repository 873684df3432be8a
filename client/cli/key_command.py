"""The command `key`: shows, changes and exports the key that servers, workers and clients share."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from paramserver.wire.errors import RequestError
from paramserver.wire.security.keys import (
    KEY_VARIABLE,
    change_key,
    encoded_key,
    ensure_key,
    key_file,
    old_key_file,
    own_certificate,
)
from paramserver.wire.system.new_files import PRIVATE, atomically

#: File names of the three parts of a certificate, as gRPC and OpenSSL call them.
_PEM_NAMES = ("client.key", "client.crt", "ca.crt")


def key(
    new: Annotated[
        bool, typer.Option("--new", help="Create a new key first. The old one is accepted for another week.")
    ] = False,
    pem: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Write a certificate for other tools, such as grpcurl, to this directory."),
    ] = None,
) -> None:
    """Print the key that other machines need to connect to your servers.

    Keep it secret: anyone who has it can train on your workers and run code there.
    """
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
    found = own_certificate(only_as_client=True)
    if found is None:
        raise RequestError(f"{KEY_VARIABLE} is set to connect without a key, so there is no key to show")
    if pem is None:
        print(encoded_key())
        return
    try:
        pem.mkdir(parents=True, exist_ok=True)
        for name, content in zip(_PEM_NAMES, found, strict=True):
            with atomically(pem / name, PRIVATE) as file:
                file.write(content)
    except OSError as error:
        raise RequestError(f"{pem}: {error.strerror}") from None
    print(f"{', '.join(_PEM_NAMES)} in {pem}; the name in the certificate is 'paramserver'", file=sys.stderr)
