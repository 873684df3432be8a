"""The entry point: registers the commands, and turns errors into messages and exit statuses."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Annotated, Any, NoReturn

import typer
from typer.core import TyperGroup

from paramserver.cli.key_command import key_app
from paramserver.cli.launch_command import check, launch
from paramserver.cli.local_commands import dashboard, demo, plan, train
from paramserver.cli.logs_command import logs
from paramserver.cli.model_commands import evaluate, predict
from paramserver.cli.server_commands import (
    backup,
    checkpoint,
    delete,
    export,
    jobs,
    prioritize,
    restore,
    resume,
    set_settings,
    status,
    stop,
    watch,
)
from paramserver.cli.version import describe_version
from paramserver.launch.local.server import make_loader
from paramserver.models.loading.user_code import check_may_start, only_the_main_thread_starts
from paramserver.server.command import serve
from paramserver.system.signals import TERMINATION_SIGNALS, interrupt_on, signal_of
from paramserver.wire.command_line import HELP_SETTINGS, new_app, server_origin
from paramserver.wire.errors import ParamserverError, Unreachable, exit_status
from paramserver.wire.security.keys import use_no_key
from paramserver.worker.command import work

#: The commands in the order of --help, under their headings.
GROUPS = {
    "Start here": ("demo", "serve", "launch"),
    "Train a job file": ("train", "work", "plan"),
    "Debug a PyTorch script": ("check",),
    "Use a trained model": ("predict", "evaluate", "export"),
    "Watch a server": ("jobs", "status", "watch", "logs", "dashboard"),
    "Control a server": ("stop", "resume", "delete", "set", "prioritize", "checkpoint", "backup", "restore", "key"),
}


class _Commands(TyperGroup):
    """The group of all commands. An interrupted command prints how to continue, if that is possible."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002
        width = max(map(len, self.commands))
        for heading, names in GROUPS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), self.commands[name].get_short_help_str(100)) for name in names])

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt as error:
            print("; ".join(["interrupted", *getattr(error, "__notes__", [])]), file=sys.stderr)
            sys.exit(128 + signal_of(error))
        except Unreachable as error:
            if origin := server_origin(ctx):
                raise Unreachable(f"{error} ({origin})") from None
            raise


app = new_app(
    cls=_Commands,
    help="A parameter server: it holds a model's parameters, while workers on any number of machines pull them and "
    "push gradients.\n\nA job is one training task on a server. It comes from a program, which pulls and pushes with "
    "ps.connect; from a job file, which names a model and its data; or from a script, which is your own PyTorch loop.",
    context_settings=HELP_SETTINGS,
    no_args_is_help=True,
)


def _print_version(is_requested: bool) -> None:
    if is_requested:
        print(describe_version())
        raise typer.Exit


@app.callback()
def _root(
    _version: Annotated[
        bool,
        typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit."),
    ] = False,
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Connect to servers that were started with --insecure.")
    ] = False,
) -> None:
    if insecure:
        use_no_key()
        print(
            "warning: --insecure: connections to servers are not encrypted, and any server is trusted", file=sys.stderr
        )


app.command(context_settings={"obj": make_loader})(serve)
for _with_script in (launch, check):
    # Stop parsing options at the file name, so that the script can use the same option names.
    app.command(context_settings={"allow_interspersed_args": False})(_with_script)
for _local in (demo, work, train, plan, predict, evaluate, dashboard, restore):
    app.command()(_local)
for _remote in (export, jobs, status, watch, logs, stop, resume, delete, prioritize, checkpoint, backup):
    app.command()(_remote)
app.command("set")(set_settings)
app.add_typer(key_app, name="key")


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run one command and exit with its status."""
    check_may_start("paramserver")
    arguments = sys.argv[1:] if arguments is None else list(arguments)
    if "--insecure" in arguments and arguments[0] not in ("serve", "work", "launch", "check"):
        # Every command that connects accepts `--insecure`, even after the command's name.
        arguments = ["--insecure", *(word for word in arguments if word != "--insecure")]
    try:
        # Handle Ctrl-C too: `ps.train` returns on Ctrl-C, but a command exits and says how to resume.
        with interrupt_on(TERMINATION_SIGNALS), only_the_main_thread_starts():
            app(args=arguments, prog_name="paramserver")
    except ParamserverError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(exit_status(error))
    except MemoryError as error:
        print(f"error: not enough memory: {error}", file=sys.stderr)
        sys.exit(1)
    sys.exit(0)
