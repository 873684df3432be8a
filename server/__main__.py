"""`python -m paramserver.server`: the server process."""

from __future__ import annotations

import argparse
import logging
from collections.abc import Callable, Sequence
from pathlib import Path

from threadpoolctl import threadpool_limits

from paramserver.server.app import serve
from paramserver.server.jobs.job_list import MOST_FINISHED
from paramserver.server.storage.state_directory import KEPT_JOBS
from paramserver.system.linux.malloc import keep_freed_memory
from paramserver.system.signals import exit_now
from paramserver.system.sockets import run
from paramserver.system.streams import tolerate_any_encoding
from paramserver.wire.errors import ParamserverError, exit_status
from paramserver.wire.job.methods import Loader, load_nothing
from paramserver.wire.limits import QUOTA_GB
from paramserver.wire.logs import add_log_format, log_to_stderr, report_error
from paramserver.wire.security.backup_key import restore_key
from paramserver.wire.security.keys import ensure_server_key, use_no_key
from paramserver.wire.tensors.partitions import Place
from paramserver.wire.transport.address import DEFAULT_SERVER

log = logging.getLogger(__name__)


def main(argv: Sequence[str] | None = None, loader: Callable[[Path, bool], Loader] | None = None) -> int:
    """Run a server until a signal stops it; return the exit status.

    Args:
        argv: the arguments of the command line.
        loader: returns the `Loader` of methods, given the folder of `--base` and whether any code may run. This
            package cannot load code itself.
    """
    tolerate_any_encoding()
    parser = make_parser(loader is not None)
    arguments = parser.parse_args(argv)
    if len(arguments.peers) != (arguments.partition.partitions - 1 if arguments.partition.partition == 0 else 0):
        parser.error(
            f"--peers: {len(arguments.peers)} addresses for {arguments.partition}; partition 0 of K names the other "
            "K - 1, and no other partition names any"
        )
    if not arguments.quota > 0:
        parser.error(f"--quota {arguments.quota:g}: give a number of GB above 0")
    load: Loader = load_nothing
    if loader is not None and arguments.base is not None:
        if not arguments.base.is_dir():
            parser.error(f"--base {arguments.base}: no such directory")
        load = loader(arguments.base.absolute(), arguments.unrestricted)
    log_to_stderr(arguments.log_format)
    keep_freed_memory()
    try:
        if arguments.insecure:
            use_no_key()
            log.warning("--insecure: anyone who can reach the port can read the parameters and run code on the workers")
        else:
            if arguments.state is not None:
                restore_key(arguments.state)
            ensure_server_key()
        # The server runs its own threads. Extra threads in numerical libraries would only slow it down.
        with threadpool_limits(limits=1):
            run(
                serve(
                    arguments.listen,
                    arguments.address_file,
                    arguments.state,
                    arguments.partition,
                    arguments.peers,
                    arguments.data_port,
                    arguments.advertise,
                    load,
                    arguments.keep_jobs,
                    arguments.metrics,
                    arguments.one_job,
                    arguments.quota,
                )
            )
    except ParamserverError as error:
        report_error(str(error))
        return exit_status(error)
    return 0


def make_parser(can_load_methods: bool = True) -> argparse.ArgumentParser:
    """Return the parser of `paramserver serve`."""
    parser = argparse.ArgumentParser(prog="paramserver serve", description="Store the parameters and update them.")
    parser.add_argument(
        "--listen",
        default=DEFAULT_SERVER,
        metavar="ADDR",
        help="Address to listen on: host:port or unix:PATH.  [default: %(default)s]",
    )
    parser.add_argument(
        "--advertise",
        default="",
        metavar="HOST",
        help="Name or IP address at which others reach this server.  [default: that of --listen, or of this machine]",
    )
    parser.add_argument(
        "--address-file", type=Path, metavar="PATH", help="Write the address to this file when the server is ready."
    )
    parser.add_argument(
        "--state", type=Path, metavar="DIR", help="Save jobs in this directory, and continue them after a restart."
    )
    parser.add_argument(
        "--keep-jobs",
        type=_parse_count,
        default=KEPT_JOBS,
        metavar="N",
        help="Keep the results of this many earlier jobs of each key in --state.  [default: %(default)s]",
    )
    parser.add_argument(
        "--quota",
        type=float,
        default=QUOTA_GB,
        metavar="GB",
        help="Disk space in --state for each named key's waiting jobs. Its running job and its finished jobs each"
        " get as much again; beyond that, its very large and its oldest results are deleted.  [default: "
        "%(default)g]",
    )
    parser.add_argument(
        "--partition",
        type=_parse_partition,
        default=Place(),
        metavar="I/K",
        help="Store part I of the parameters, counted from 0, if K servers share them.",
    )
    parser.add_argument(
        "--peers",
        type=lambda text: text.split(","),
        default=[],
        metavar="A,B,C",
        help="Addresses of partitions 1, 2 and so on; only for partition 0, the coordinator.",
    )
    parser.add_argument(
        "--data-port",
        type=_parse_port,
        default=0,
        metavar="PORT",
        help="Port for the faster connection that workers use for tensors.  [default: any free port]",
    )
    parser.add_argument(
        "--metrics",
        default="",
        metavar="HOST:PORT",
        help="Serve /metrics for Prometheus and /health at this address, over plain HTTP and without a key.",
    )
    # For the server of a single run.
    parser.add_argument("--one-job", action="store_true", help=argparse.SUPPRESS)
    add_log_format(parser)
    if can_load_methods:
        parser.add_argument(
            "--base",
            type=Path,
            metavar="DIR",
            help="Let jobs use the aggregations, optimizers and other methods in the Python files in this directory."
            "  [default: only built-in methods]",
        )
        # For local runs, whose jobs come from the same user.
        parser.add_argument("--unrestricted", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument(
        "--insecure",
        action="store_true",
        help="Turn off encryption and the key; workers and clients must use --insecure too.",
    )
    return parser


def _parse_count(text: str) -> int:
    if not (text.isdecimal() and 1 <= int(text) <= MOST_FINISHED):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 1 to {MOST_FINISHED}")
    return int(text)


def _parse_port(text: str) -> int:
    if not (text.isdecimal() and int(text) <= 65_535):
        raise argparse.ArgumentTypeError(f"{text!r} is not a port: give a number from 0 to 65535, without a host")
    return int(text)


def _parse_partition(text: str) -> Place:
    try:
        partition, partitions = map(int, text.split("/"))
    except ValueError:
        partition, partitions = 0, 0
    if not 0 <= partition < partitions <= 1024:
        raise argparse.ArgumentTypeError(f"{text!r} is not I/K with I from 0 to K - 1 and K up to 1024, such as 0/2")
    return Place(partition, partitions)


if __name__ == "__main__":
    exit_now(main())
