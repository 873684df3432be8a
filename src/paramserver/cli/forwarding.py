"""Gives `serve` and `work` the same help as the other commands.

These two parse their arguments with argparse, because servers and workers also start without the `cli` package.
"""

from __future__ import annotations

import argparse
from pkgutil import resolve_name
from typing import Any

from typer.core import TyperCommand

_PARSERS = {"serve": "paramserver.server.__main__:make_parser", "work": "paramserver.worker.options:make_parser"}


class ForwardingCommand(TyperCommand):
    """A command that passes all arguments except `--help` to a parser of its own."""

    allow_extra_args = ignore_unknown_options = True

    def format_options(self, ctx: Any, formatter: Any) -> None:
        with formatter.section("Options"):
            own = [each.get_help_record(ctx) for each in self.get_params(ctx)]
            formatter.write_dl([*self.forwarded_options(), *own])

    def forwarded_options(self) -> list[tuple[str, str]]:
        """Return the name and the description of each option of the parser, except hidden ones."""
        return [
            (f"{action.option_strings[0]} {action.metavar or ''}".strip(), action.help % vars(action))
            for action in resolve_name(_PARSERS[str(self.name)])()._actions
            if action.help != argparse.SUPPRESS and action.dest != "help"
        ]
