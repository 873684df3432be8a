"""The command `serve`.

This package cannot load a user's code. A program that supports `--base` passes a `LoaderFactory` as the `obj` of the
command's context.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import typer
from threadpoolctl import threadpool_limits

from paramserver.server.default_state import default_state
from paramserver.server.partition.embeddings import row_kernels
from paramserver.system.linux.malloc import keep_freed_memory
from paramserver.system.signals import exit_now
from paramserver.system.sockets import run
from paramserver.wire.command_line import LogFormat, LogFormatOption
from paramserver.wire.errors import ParamserverError, exit_status
from paramserver.wire.job.methods import Loader, load_nothing
from paramserver.wire.limits import QUOTA_GB
from paramserver.wire.logs import log_to_stderr, report_error
from paramserver.wire.security.backup_key import restore_key
from paramserver.wire.security.keys import ensure_server_key, use_no_key
from paramserver.wire.tensors.partitions import ALONE, Place
from paramserver.wire.transport.address import DEFAULT_SERVER
from paramserver.wire.versions import check_state_directory

log = logging.getLogger(__name__)

#: Returns the loader of methods, given the directory of `--base` and whether any code may run.
LoaderFactory = Callable[[Path, bool], Loader]


def _parse_port(text: str) -> int:
    if not (text.isdecimal() and int(text) <= 65_535):
        raise typer.BadParameter(f"{text!r} is not a port: give a number from 0 to 65535, without a host")
    return int(text)


def _parse_partition(text: str) -> Place:
    try:
        partition, partitions = map(int, text.split("/"))
    except ValueError:
        partition = partitions = 0
    if not 0 <= partition < partitions <= 1024:
        raise typer.BadParameter(f"{text!r} is not I/K with I from 0 to K - 1 and K up to 1024, such as 0/2")
    return Place(partition, partitions)


def serve(
    context: typer.Context,
    listen: Annotated[
        str, typer.Option(metavar="ADDR", help="Address to listen on: host:port or unix:PATH.")
    ] = DEFAULT_SERVER,
    advertise: Annotated[
        str,
        typer.Option(
            metavar="HOST",
            help="Name or IP address at which others reach this server.",
            show_default="that of --listen, or of this machine",
        ),
    ] = "",
    address_file: Annotated[
        Path | None,
        typer.Option(metavar="PATH", readable=False, help="Write the address to this file when the server is ready."),
    ] = None,
    state: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            readable=False,
            help="Save jobs in this directory, and continue them after a restart.",
            show_default="a folder for the port or socket in ~/.local/state/paramserver",
        ),
    ] = None,
    no_state: Annotated[
        bool,
        typer.Option("--no-state", help="Save nothing. A result is lost when the next job starts or the server stops."),
    ] = False,
    keep_jobs: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="N",
            help="Keep only the results of each key's last N earlier jobs, and delete older ones.",
            show_default="keep all",
        ),
    ] = None,
    quota: Annotated[
        float,
        typer.Option(
            metavar="GB",
            help="Disk space for each named key's waiting jobs. Its running job and its finished jobs each get as "
            "much again; beyond that, its new jobs are refused.",
        ),
    ] = QUOTA_GB,
    partition: Annotated[
        Place | None,
        typer.Option(
            parser=_parse_partition,
            metavar="I/K",
            help="Store part I of the parameters, counted from 0, if K servers share them.",
        ),
    ] = None,
    peers: Annotated[
        str | None,
        typer.Option(
            metavar="A,B,C", help="Addresses of partitions 1, 2 and so on; only for partition 0, the coordinator."
        ),
    ] = None,
    data_port: Annotated[
        int | None,
        typer.Option(
            parser=_parse_port,
            metavar="PORT",
            help="Port for the faster connection that workers use for tensors.",
            show_default="any free port",
        ),
    ] = None,
    metrics: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="Serve /metrics for Prometheus and /health at this address, over plain HTTP and without a key.",
        ),
    ] = "",
    log_format: LogFormatOption = LogFormat.TEXT,
    base: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Let jobs use the aggregations, optimizers and other methods in the Python files in this directory.",
            show_default="only built-in methods",
        ),
    ] = None,
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure", help="Turn off encryption and the key; workers and clients must use --insecure too."
        ),
    ] = False,
    one_job: Annotated[bool, typer.Option("--one-job", hidden=True, help="Refuse a second job.")] = False,
    unrestricted: Annotated[
        bool, typer.Option("--unrestricted", hidden=True, help="Load any code, because all jobs come from this user.")
    ] = False,
) -> None:
    """Start a server, which stores and updates the parameters."""
    # Import lazily, because every other command loads this module too and does not need the server.
    from paramserver.server import app

    place = ALONE if partition is None else partition
    followers = [] if peers is None else peers.split(",")
    expected_followers = place.partitions - 1 if place.partition == 0 else 0
    if len(followers) != expected_followers:
        context.fail(
            f"--peers: {len(followers)} addresses for {place}; partition 0 of K names the other K - 1, and no other "
            "partition names any"
        )
    if not quota > 0:
        context.fail(f"--quota {quota:g}: give a number of GB above 0")
    if no_state and state is not None:
        context.fail("--no-state cannot be combined with --state: leave out one of them")
    load = _choose_loader(context, base, unrestricted)
    log_to_stderr(log_format)
    keep_freed_memory()
    row_kernels.loader.allow()
    # The process ends without unwinding, which releases the lock.
    held = ExitStack()
    try:
        app.check_listen(listen)
        if state is None and not no_state:
            state = held.enter_context(default_state(listen, place, insecure))
        if state is not None:
            # Check this first, because setting up the key moves it out of a backup.
            check_state_directory(state)
        _set_up_key(state, insecure)
        # The server runs its own threads. Extra threads in numerical libraries would only slow it down.
        with threadpool_limits(limits=1):
            run(
                app.serve(
                    listen,
                    address_file=address_file,
                    state=state,
                    place=place,
                    peers=followers,
                    data_port=data_port or 0,
                    advertise=advertise,
                    load=load,
                    kept_jobs=keep_jobs,
                    metrics=metrics,
                    is_for_one_job=one_job,
                    quota_gb=quota,
                )
            )
    except ParamserverError as error:
        report_error(str(error))
        exit_now(exit_status(error))
    exit_now(0)


def _choose_loader(context: typer.Context, base: Path | None, is_unrestricted: bool) -> Loader:
    if base is None:
        return load_nothing
    make_loader: LoaderFactory | None = context.obj
    if make_loader is None:
        context.fail("--base: `python -m paramserver.server` loads no code; use `paramserver serve`")
    if not base.is_dir():
        context.fail(f"--base {base}: no such directory")
    return make_loader(base.absolute(), is_unrestricted)


def _set_up_key(state: Path | None, is_insecure: bool) -> None:
    if is_insecure:
        use_no_key()
        log.warning("--insecure: anyone who can reach the port can read the parameters and run code on the workers")
        return
    if state is not None:
        restore_key(state)
    ensure_server_key()
