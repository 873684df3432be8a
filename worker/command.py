"""The command `work`. This module does not load numpy."""

from __future__ import annotations

import logging
import math
import socket
from pathlib import Path
from typing import Annotated

import typer

from paramserver.system.cores import automatic_processes
from paramserver.system.signals import TERMINATION_SIGNALS, exit_now, handle
from paramserver.system.supervisor import MAX_RESTARTS
from paramserver.wire.command_line import LogFormat, LogFormatOption, server_option, server_origin
from paramserver.wire.errors import ParamserverError, exit_status
from paramserver.wire.job.file_names import is_url
from paramserver.wire.logs import report_error
from paramserver.wire.security.keys import use_no_key
from paramserver.worker.options import TRANSPORTS, TransportChoice, WorkerOptions, new_name, set_up_process
from paramserver.worker.supervision import WorkerSupervisor

log = logging.getLogger(__name__)

#: How long a worker with `--once` waits for its server: long enough for a reboot.
ONCE_CONNECT_TIMEOUT_S = 600.0

MAX_PROCESSES = 1024


def work(
    context: typer.Context,
    server: Annotated[
        str,
        server_option(
            "Address of the server: host:port, unix:PATH, or @FILE with a file that contains the address and is "
            "read again for each connection. If several servers share the parameters, list all of them, the "
            "coordinator first, with commas."
        ),
    ] = "",
    name: Annotated[
        str | None,
        typer.Option(
            metavar="TEXT",
            help="Name of this worker, unique among all workers. With --site, it also names the site.",
            show_default="HOST-PID and a random number; for a site, HOST:DIR",
        ),
    ] = None,
    processes: Annotated[
        str,
        typer.Option(
            metavar="N|auto",
            help="Number of computing processes, or auto: one for each GPU, or else for each core. They "
            "share one copy of the parameters and send one sum of their gradients.",
        ),
    ] = "1",
    shards: Annotated[
        str,
        typer.Option(metavar="WHICH", help="Shards that this worker may compute: auto (any), or a list such as 0,1."),
    ] = "auto",
    base: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            readable=False,
            help="Directory with the models and the data that jobs use; all workers need the same files.",
            show_default="the working directory",
        ),
    ] = None,
    site: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            readable=False,
            help="Like --base, but the data in DIR belongs to this worker, and its rows stay on this machine. The job "
            "says in data.sites how many sites to wait for.",
        ),
    ] = None,
    allow: Annotated[
        list[str] | None, typer.Option(metavar="MODULE", help="Also let jobs use this installed module.")
    ] = None,
    allow_path: Annotated[
        list[str] | None, typer.Option(metavar="DIR", help="Also let jobs read data in this directory.")
    ] = None,
    accept_code: Annotated[
        bool,
        typer.Option(
            "--accept-code",
            help="Run the code that is sent with a job, instead of the copy in --base. Everyone who may submit jobs "
            "can then run any code as this user.",
        ),
    ] = False,
    connect_timeout: Annotated[
        float | None,
        typer.Option(
            metavar="S",
            help="Stop if no server answers for S seconds.",
            show_default=f"no limit; with --once, {ONCE_CONNECT_TIMEOUT_S:g}",
        ),
    ] = None,
    once: Annotated[
        bool,
        typer.Option(
            "--once",
            help="Stop after the first job; the exit status is 0 if the job finished or was stopped, 1 if it failed, "
            "and 143 if this worker was stopped before.",
        ),
    ] = False,
    transport: Annotated[
        TransportChoice,
        typer.Option(
            metavar="|".join(TRANSPORTS),
            help="How to exchange tensors with the server. auto: shm if possible, otherwise stream; shm: shared "
            "memory, only on the server's machine; stream: TCP; grpc: gRPC.",
        ),
    ] = TransportChoice.AUTO,
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Connect to a server that was started with --insecure.")
    ] = False,
    log_format: LogFormatOption = LogFormat.TEXT,
    restarts: Annotated[int, typer.Option(hidden=True, help="The value of `launch --restarts`.")] = MAX_RESTARTS,
    unrestricted: Annotated[
        bool, typer.Option("--unrestricted", hidden=True, help="Run any code, because all jobs come from this user.")
    ] = False,
) -> None:
    """Start a worker, which computes gradients for a server."""
    accepted_shards = _parse_shards(shards)
    if connect_timeout is None:
        connect_timeout = ONCE_CONNECT_TIMEOUT_S if once else math.inf
    if not connect_timeout >= 0:
        context.fail(f"--connect-timeout {connect_timeout:g}: it must be 0 or more")
    if site and base:
        context.fail("--base cannot be combined with --site: both name the worker's directory")
    if site and accepted_shards:
        context.fail("--shards cannot be combined with --site: the server chooses the shards of a site")
    if site and accept_code:
        context.fail("--accept-code cannot be combined with --site: code that is sent could copy the site's data")
    folder = site or base or Path()
    if not unrestricted and not folder.is_dir():
        option = "--site" if site else "--base"
        hint = "; give the directory of this file, and name the file in the job" if folder.is_file() else ""
        context.fail(f"{option} {folder}: no such directory{hint}")
    site_name = ""
    if site:
        site_name = name or f"{socket.gethostname()}:{site.resolve().name}"
    options = WorkerOptions(
        server=f"@{_absolute(server[1:])}" if server.startswith("@") else server,
        name=new_name() if name is None else name,
        base=str(folder.absolute()),
        site=site_name,
        shards=accepted_shards,
        processes=_parse_processes(processes),
        restarts=restarts,
        is_unrestricted=unrestricted,
        accepts_code=accept_code,
        allowed_modules=allow or [],
        allowed_paths=[_absolute(path) for path in allow_path or []],
        connect_timeout_s=connect_timeout,
        once=once,
        transport=transport.value,
        log_format=log_format.value,
    )
    exit_now(_run_worker(options, insecure, server_origin(context)))


def _run_worker(options: WorkerOptions, is_insecure: bool, address_note: str) -> int:
    """Run a worker until a signal stops it; return the exit status."""
    set_up_process(options)
    if address_note:
        log.info("%s", address_note)
    if not options.is_unrestricted:
        options.access.warn_of_wide_base()
    if is_insecure:
        use_no_key()
        log.warning("--insecure: any server that answers at %s can decide what this worker runs", options.server)
    worker = WorkerSupervisor(options)
    for number in TERMINATION_SIGNALS:
        handle(number, lambda *_: worker.stop())
    try:
        return worker.run()
    except ParamserverError as error:
        report_error(str(error))
        return exit_status(error)


def _absolute(path: str) -> str:
    """Return a path that does not depend on the working directory. A URL stays as it is."""
    return path if is_url(path) else str(Path(path).absolute())


def _parse_processes(text: str) -> int:
    if text == "auto":
        return automatic_processes()
    if not (text.isascii() and text.isdecimal() and 1 <= int(text) <= MAX_PROCESSES):
        raise typer.BadParameter(
            f"{text!r} is not auto or a number from 1 to {MAX_PROCESSES}", param_hint="'--processes'"
        )
    return int(text)


def _parse_shards(text: str) -> tuple[int, ...]:
    """Return the shards in a list such as `0,1`; none for `auto`."""
    if text == "auto":
        return ()
    try:
        shards = tuple(int(part) for part in text.split(","))
    except ValueError:
        shards = ()
    if not shards or min(shards) < 0 or max(shards) > 65_535:
        raise typer.BadParameter(
            f"{text!r} is not auto or a list such as 0,1; shards are numbers from 0 to 65535. If this worker has its "
            "own data, use --site DIR instead",
            param_hint="'--shards'",
        )
    return shards
