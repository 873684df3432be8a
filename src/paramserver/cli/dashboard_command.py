"""The command `dashboard`, which serves the live page."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from paramserver.cli.server_commands import Server
from paramserver.dashboard.process import check_installed
from paramserver.system.new_files import write_text
from paramserver.wire.errors import RequestError, Unreachable
from paramserver.wire.security.keys import own_certificate
from paramserver.wire.transport.address import DEFAULT_SERVER, address_for_clients, addresses_of, is_loopback


def dashboard(
    server: Server = DEFAULT_SERVER,
    listen: Annotated[str, typer.Option(metavar="HOST:PORT", help="Address of the page.")] = "127.0.0.1:8050",
    allow_host: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="A further host name by which browsers reach the page. Can be repeated."),
    ] = None,
    address_file: Annotated[
        Path | None, typer.Option(metavar="PATH", help="Write the address of the page to this file when it is ready.")
    ] = None,
) -> None:
    """Show a server in the browser.

    The page shows the loss, the workers, the jobs, and what is wrong. It only reads.
    """
    check_installed()
    from paramserver.dashboard.web import serve

    # The page waits for a server that is away, but a malformed address or a missing key is an error.
    with suppress(Unreachable):
        own_certificate(addresses_of(server)[0])

    def announce(address: str) -> None:
        print(f"http://{address_for_clients(address)}/", flush=True)
        if not is_loopback(address):
            print(f"warning: the page has no password: everyone who reaches {address} can read it", file=sys.stderr)
        if address_file is not None:
            try:
                write_text(address_file, address)
            except OSError as error:
                raise RequestError(f"--address-file {address_file}: {error.strerror}") from None

    serve(server, listen, allow_host or [], announce)
