"""What the command lines of `paramserver`, the server and the worker have in common."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from enum import StrEnum
from typing import Annotated, Any

import typer

from paramserver.system.streams import tolerate_any_encoding
from paramserver.wire.errors import RequestError
from paramserver.wire.transport.address import DEFAULT_SERVER, SERVER_VARIABLE, check_addresses

#: The settings of every command's context, which shape its help.
HELP_SETTINGS = {"max_content_width": 110, "help_option_names": ["-h", "--help"]}

#: Base class of all usage errors. Typer exports only its subclass `BadParameter`.
_UsageError: Any = typer.BadParameter.__base__


class LogFormat(StrEnum):
    """The formats of `log_to_stderr`."""

    TEXT = "text"
    JSON = "json"


LogFormatOption = Annotated[
    LogFormat, typer.Option(metavar="text|json", help="Format of the log on stderr; json writes one object per line.")
]


def server_option(help: str) -> Any:
    """Return the option `--server` of a command that needs a server. Give it the default ""."""
    return typer.Option(
        metavar="ADDR", help=help, callback=choose_server, show_default=f"{SERVER_VARIABLE}, or else {DEFAULT_SERVER}"
    )


def choose_server(context: typer.Context, option: str | None) -> str:
    """Return the value of `--server`, or else that of the environment variable, or else the default address."""
    if option:
        return option
    if not (server := os.environ.get(SERVER_VARIABLE)):
        return DEFAULT_SERVER
    if not server.startswith("@"):
        try:
            check_addresses(server)
        except RequestError as error:
            context.fail(f"the environment variable {SERVER_VARIABLE} has the {error}")
    context.meta[SERVER_VARIABLE] = server
    return server


def server_origin(context: typer.Context) -> str:
    """Return a note if `choose_server` has taken the address from the environment; otherwise an empty string."""
    server = context.meta.get(SERVER_VARIABLE)
    return f"the address {server} comes from {SERVER_VARIABLE}" if server else ""


def new_app(**options: Any) -> typer.Typer:
    """Return an application with plain help and plain tracebacks. The options are those of `typer.Typer`."""
    # Disable rich panels: they wrap badly at 80 columns and show a type beside every flag.
    return typer.Typer(rich_markup_mode=None, add_completion=False, pretty_exceptions_enable=False, **options)


def run_command(command: Callable[..., None], obj: object = None) -> None:
    """Run one command with the arguments of this process, without importing the other commands, and exit.

    The command finds `obj` in its `typer.Context`.
    """
    tolerate_any_encoding()
    app = new_app()
    app.command(context_settings=HELP_SETTINGS)(command)
    name = f"paramserver {command.__name__}"
    try:
        status = app(prog_name=name, obj=obj, windows_expand_args=False, standalone_mode=False)
    except _UsageError as error:
        # Without an explicit stream, typer writes UTF-8 even if the encoding is ASCII.
        error.show(sys.stderr)
        status = error.exit_code
    sys.exit(status)
