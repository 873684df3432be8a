"""`python -m paramserver.worker`: the worker process."""

from __future__ import annotations

import argparse
import asyncio
import logging
import math
import os
import signal
import socket
from collections.abc import Sequence
from pathlib import Path

from paramserver.models.loading.access import Access, Trust
from paramserver.models.loading.user_code import only_the_main_thread_starts
from paramserver.system.cores import automatic_processes
from paramserver.system.linux.malloc import keep_freed_memory
from paramserver.system.processes import CAN_PASS_SOCKETS
from paramserver.system.signals import exit_now
from paramserver.system.sockets import run
from paramserver.system.streams import tolerate_any_encoding
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ParamserverError, exit_status
from paramserver.wire.job.file_names import is_url
from paramserver.wire.logs import add_log_format, log_to_stderr, report_error
from paramserver.wire.security.keys import FILE_VARIABLE, use_no_key
from paramserver.wire.transport.address import DEFAULT_SERVER, addresses_of
from paramserver.worker.identity import Identity, new_name
from paramserver.worker.processes.pool import ProcessRunner
from paramserver.worker.reconnect import work_until_signalled
from paramserver.worker.runner import Runner
from paramserver.worker.session import TRANSPORTS, WorkerSession

log = logging.getLogger(__name__)

#: How long a worker with `--once` waits for its server: long enough for a reboot.
ONCE_S = 600.0

MOST_PROCESSES = 1024


def main(argv: Sequence[str] | None = None) -> int:
    """Run a worker until a signal stops it; return the exit status."""
    tolerate_any_encoding()
    parser = argparse.ArgumentParser(prog="paramserver work", description="Compute gradients for a server.")
    parser.add_argument(
        "--server",
        default=DEFAULT_SERVER,
        metavar="ADDR[,ADDR…]",
        help="address of the server: host:port, unix:PATH, or @FILE with a file that contains the address and is read "
        "again for each connection (default: %(default)s). If several servers share the parameters, list all of "
        "them, the coordinator first",
    )
    parser.add_argument(
        "--name",
        help="name of this worker, unique among all workers (default: HOST-PID and a random number). With --site, it "
        "also names the site (default: HOST:DIR)",
    )
    parser.add_argument(
        "--processes",
        type=_processes,
        default=1,
        metavar="N",
        help="number of computing processes, or auto: one for each GPU, or else for each core. They share one copy of "
        "the parameters and send one sum of their gradients (default: 1)",
    )
    parser.add_argument(
        "--shards",
        type=_shards,
        default=(),
        metavar="WHICH",
        help="shards that this worker may compute: auto (any), or a list such as 0,1",
    )
    folder = parser.add_mutually_exclusive_group()
    folder.add_argument(
        "--base",
        type=Path,
        default=Path(),
        metavar="DIR",
        help="directory with the models and the data that jobs use; all workers need the same files (default: the "
        "working directory)",
    )
    folder.add_argument(
        "--site",
        type=Path,
        metavar="DIR",
        help="like --base, but the data in DIR belongs to this worker, and its rows stay on this machine. The job says "
        "in data.sites how many sites to wait for",
    )
    parser.add_argument(
        "--allow", action="append", default=[], metavar="MODULE", help="also let jobs use this installed module"
    )
    parser.add_argument(
        "--allow-path",
        action="append",
        default=[],
        metavar="DIR",
        help="also let jobs read data in this directory",
    )
    # For local runs, whose jobs come from the same user.
    parser.add_argument("--unrestricted", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument(
        "--connect-timeout",
        type=float,
        metavar="S",
        help=f"stop if no server answers for S seconds (default: no limit; with --once, {ONCE_S:g})",
    )
    parser.add_argument(
        "--once",
        action="store_true",
        help="stop after the first job; the exit status is 0 if the job finished or was stopped, 1 if it failed, and "
        "143 if this worker was stopped before",
    )
    parser.add_argument(
        "--transport",
        choices=TRANSPORTS,
        default="auto",
        help="how to exchange tensors with the server. auto: shm if possible, otherwise stream; shm: shared memory, "
        "only on the server's machine; stream: TCP; grpc: gRPC",
    )
    parser.add_argument("--insecure", action="store_true", help="connect to a server that was started with --insecure")
    add_log_format(parser)
    arguments = parser.parse_args(argv)
    if arguments.connect_timeout is None:
        arguments.connect_timeout = ONCE_S if arguments.once else math.inf
    if not arguments.connect_timeout >= 0:
        parser.error(f"--connect-timeout {arguments.connect_timeout:g}: it must be 0 or more")
    if arguments.site and arguments.shards:
        parser.error("--shards cannot be combined with --site: the server chooses the shards of a site")
    log_to_stderr(arguments.log_format)
    ends: list[pb.JobEnded] = []

    def leave(ended: pb.JobEnded) -> None:
        ends.append(ended)
        working = asyncio.current_task()
        if arguments.once and working is not None:
            working.cancel()

    base, server = Path(arguments.site or arguments.base).absolute(), arguments.server
    trust = Trust.ALL if arguments.unrestricted else Trust.BASE
    access = Access(base, trust, tuple(arguments.allow), tuple(map(_absolute, arguments.allow_path)))
    if access.is_restricted:
        access.warn_of_wide_base()
        if not base.is_dir():
            option = f"--site {arguments.site}" if arguments.site else f"--base {arguments.base}"
            hint = "; give the directory of this file, and name the file in the job" if base.is_file() else ""
            parser.error(f"{option}: no such directory{hint}")
        server = f"@{_absolute(server[1:])}" if server.startswith("@") else server
        if os.environ.get(FILE_VARIABLE):
            os.environ[FILE_VARIABLE] = os.path.abspath(os.environ[FILE_VARIABLE])
        # A dataset may open files by relative path while it is being read.
        os.chdir(base)
    if arguments.insecure:
        use_no_key()
        log.warning("--insecure: any server that answers at %s can decide what this worker runs", arguments.server)
    site = (arguments.name or f"{socket.gethostname()}:{base.resolve().name}") if arguments.site else ""
    identity = Identity(new_name() if arguments.name is None else arguments.name, arguments.shards, site)
    keep_freed_memory()
    if arguments.processes > 1 and not CAN_PASS_SOCKETS:
        log.warning("--processes has no effect on this system; to use more cores, start several workers")
        arguments.processes = 1
    try:
        runner = ProcessRunner(arguments.processes) if arguments.processes > 1 else Runner()
        worker_session = WorkerSession(identity, access, on_end=leave, transport=arguments.transport, runner=runner)
        with only_the_main_thread_starts():
            run(work_until_signalled(lambda: addresses_of(server), worker_session, arguments.connect_timeout))
    except ParamserverError as error:
        report_error(str(error))
        return exit_status(error)
    if arguments.once and not ends:
        # A scheduler that has stopped this worker should start another one.
        return 128 + signal.SIGTERM
    if arguments.once and ends[-1].status not in (pb.JOB_STATE_DONE, pb.JOB_STATE_STOPPED):
        report_error(f"job {ends[-1].job_id}: {ends[-1].reason}")
        return 1
    return 0


def _absolute(path: str) -> Path:
    """Return a path that does not depend on the working directory, unless it is a URL."""
    return Path(path) if is_url(path) else Path(path).absolute()


def _processes(text: str) -> int:
    if text == "auto":
        return automatic_processes()
    if not (text.isascii() and text.isdecimal() and 1 <= int(text) <= MOST_PROCESSES):
        raise argparse.ArgumentTypeError(f"{text!r} is not auto or a number from 1 to {MOST_PROCESSES}")
    return int(text)


def _shards(text: str) -> tuple[int, ...]:
    """Read `auto` or `0,1` as the accepted shards."""
    if text == "auto":
        return ()
    try:
        numbers = tuple(int(part) for part in text.split(","))
    except ValueError:
        numbers = (-1,)
    if not 0 <= min(numbers) <= max(numbers) < 65_536:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not auto or a list such as 0,1; shards are numbers from 0 to 65535. If this worker has its "
            "own data, use --site DIR instead"
        )
    return numbers


if __name__ == "__main__":
    exit_now(main())
