"""What the command lines of `paramserver`, the server and the worker have in common."""

from __future__ import annotations

import sys
from collections.abc import Callable
from enum import StrEnum
from typing import Annotated, Any

import typer

from paramserver.system.streams import tolerate_any_encoding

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
