"""The command line of a worker and of its job process. This module does not load numpy."""

from __future__ import annotations

import argparse
import math
import os
import socket
from collections.abc import Sequence
from pathlib import Path

from paramserver.models.loading.access import Access, Trust
from paramserver.system.cores import automatic_processes
from paramserver.system.streams import tolerate_any_encoding
from paramserver.system.supervisor import MAX_RESTARTS
from paramserver.wire.job.file_names import is_url
from paramserver.wire.logs import add_log_format, log_to_stderr
from paramserver.wire.security.keys import FILE_VARIABLE, use_no_key
from paramserver.wire.transport.address import DEFAULT_SERVER

#: How tensors can be sent, see `WorkerSession`.
TRANSPORTS = ("auto", "shm", "stream", "grpc")

#: How long a worker with `--once` waits for its server: long enough for a reboot.
ONCE_S = 600.0

MOST_PROCESSES = 1024


def new_name() -> str:
    """Return a unique worker name: HOST-PID and a random number.

    The random number is needed because containers can share both a host name and process ids.
    """
    return f"{socket.gethostname()}-{os.getpid()}-{os.urandom(3).hex()}"


def set_up(argv: Sequence[str] | None) -> tuple[argparse.Namespace, Access]:
    """Read the command line, and set up the log and the key. The results do not depend on the working directory."""
    tolerate_any_encoding()
    parser = make_parser()
    arguments = parser.parse_args(argv)
    if arguments.connect_timeout is None:
        arguments.connect_timeout = ONCE_S if arguments.once else math.inf
    if not arguments.connect_timeout >= 0:
        parser.error(f"--connect-timeout {arguments.connect_timeout:g}: it must be 0 or more")
    if arguments.site and arguments.shards:
        parser.error("--shards cannot be combined with --site: the server chooses the shards of a site")
    if arguments.site and arguments.accept_code:
        parser.error("--accept-code cannot be combined with --site: code that is sent could copy the site's data")
    base, trust = Path(arguments.site or arguments.base).absolute(), Trust.ALL if arguments.unrestricted else Trust.BASE
    folders = tuple(map(_absolute, arguments.allow_path))
    access = Access(base, trust, tuple(arguments.allow), folders, shows_errors=not arguments.site)
    if access.is_restricted and not base.is_dir():
        option = f"--site {arguments.site}" if arguments.site else f"--base {arguments.base}"
        hint = "; give the directory of this file, and name the file in the job" if base.is_file() else ""
        parser.error(f"{option}: no such directory{hint}")
    arguments.is_automatic, arguments.processes = not arguments.processes, arguments.processes or automatic_processes()
    if arguments.server.startswith("@"):
        arguments.server = f"@{_absolute(arguments.server[1:])}"
    if os.environ.get(FILE_VARIABLE):
        os.environ[FILE_VARIABLE] = os.path.abspath(os.environ[FILE_VARIABLE])
    if arguments.insecure:
        use_no_key()
    log_to_stderr(arguments.log_format)
    return arguments, access


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of `paramserver work`."""
    parser = argparse.ArgumentParser(prog="paramserver work", description="Compute gradients for a server.")
    parser.add_argument(
        "--server",
        default=DEFAULT_SERVER,
        metavar="ADDR",
        help="Address of the server: host:port, unix:PATH, or @FILE with a file that contains the address and is "
        "read again for each connection. If several servers share the parameters, list all of them, the "
        "coordinator first, with commas.  [default: %(default)s]",
    )
    parser.add_argument(
        "--name",
        metavar="TEXT",
        help="Name of this worker, unique among all workers. With --site, it also names the site.  [default: "
        "HOST-PID and a random number; for a site, HOST:DIR]",
    )
    parser.add_argument(
        "--processes",
        type=_processes,
        default=1,
        metavar="N|auto",
        help="Number of computing processes, or auto: one for each GPU, or else for each core. For a job file, "
        "they share one copy of the parameters and send one sum of their gradients.  [default: 1]",
    )
    parser.add_argument(
        "--shards",
        type=_shards,
        default=(),
        metavar="WHICH",
        help="Shards that this worker may compute: auto (any), or a list such as 0,1.",
    )
    folder = parser.add_mutually_exclusive_group()
    folder.add_argument(
        "--base",
        type=Path,
        default=Path(),
        metavar="DIR",
        help="Directory with the models and the data that jobs use; all workers need the same files.  [default: "
        "the working directory]",
    )
    folder.add_argument(
        "--site",
        type=Path,
        metavar="DIR",
        help="Like --base, but the data in DIR belongs to this worker, and its rows stay on this machine. The job"
        " says in data.sites how many sites to wait for.",
    )
    parser.add_argument(
        "--allow", action="append", default=[], metavar="MODULE", help="Also let jobs use this installed module."
    )
    parser.add_argument(
        "--allow-path",
        action="append",
        default=[],
        metavar="DIR",
        help="Also let jobs read data in this directory.",
    )
    parser.add_argument(
        "--accept-code",
        action="store_true",
        help="Run the code that is sent with a job, instead of the copy in --base. Everyone who may submit jobs "
        "can then run any program as this user.",
    )
    # For `launch`.
    parser.add_argument("--restarts", type=int, default=MAX_RESTARTS, help=argparse.SUPPRESS)
    # For a job process: the name of the worker that has started it.
    parser.add_argument("--child-of", default="", help=argparse.SUPPRESS)
    # For local runs, whose jobs come from the same user.
    parser.add_argument("--unrestricted", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument(
        "--connect-timeout",
        type=float,
        metavar="S",
        help=f"Stop if no server answers for S seconds.  [default: no limit; with --once, {ONCE_S:g}]",
    )
    parser.add_argument(
        "--once",
        action="store_true",
        help="Stop after the first job; the exit status is 0 if the job finished or was stopped, 1 if it failed, "
        "and 143 if this worker was stopped before.",
    )
    parser.add_argument(
        "--transport",
        choices=TRANSPORTS,
        metavar="|".join(TRANSPORTS),
        default="auto",
        help="How to exchange tensors with the server. auto: shm if possible, otherwise stream; shm: shared "
        "memory, only on the server's machine; stream: TCP; grpc: gRPC.",
    )
    parser.add_argument("--insecure", action="store_true", help="Connect to a server that was started with --insecure.")
    add_log_format(parser)
    return parser


def _absolute(path: str) -> Path:
    """Return a path that does not depend on the working directory, unless it is a URL."""
    return Path(path) if is_url(path) else Path(path).absolute()


def _processes(text: str) -> int:
    """Read a number of processes; 0 stands for `auto`."""
    if text == "auto":
        return 0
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
