"""Compares pull and push with another parameter server: MXNet's KVStore, which is built on ps-lite.

    make kvstore OPTIONS="--quick --only ^rows"

This command installs MXNet in a separate environment. The benchmark needs Linux on x86-64 with network namespaces.
Workers compute nothing, and servers save no snapshots. The benchmark fails if a result in sync differs from MXNet's.

A line's name begins with dense, rows, latency or workers. "rows 1Mx16 sgd sync 1s 2w 10k zipf" is a table of a million
rows and 16 columns on 1 server, with 2 workers that pull and push 10,000 keys each.

Systems
    mxnet   dist_sync or dist_async over plain TCP. MXNet cannot encrypt.
    shm     ps.connect as on one machine: dense tensors in shared memory, rows over plain TCP.
    tcp     ps.connect without shared memory and with --insecure. This is the like-for-like comparison.
    enc     ps.connect as between machines: TCP, encrypted.
    unary   the calls Pull and Push over TLS, with tensors as bytes.

Keys
    zipf, uniform   a typical batch: unsorted, with repeats. Both systems pay for merging them.
    sorted          uniform, distinct and ascending, which measures the servers' tables alone.
    new             never seen before. MXNet's tables have a fixed size, so it gets uniform keys instead.

Columns
    wall, server, worker   milliseconds for one step of every worker. The last two are processor time.
    ratios                 divided by MXNet's figure; below 1 is faster. "both" is servers and workers together.
    bits                   a hash of the result in sync. It depends on --quick, --only and --repeats.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from benchmarks import page
from benchmarks.kvstore.cluster import Cluster
from benchmarks.kvstore.plan import Comparison, Load, comparisons
from benchmarks.kvstore.report import HEAD, Measurement, describe, summary
from benchmarks.machines import Network


def measure(comparison: Comparison, pythons: Mapping[str, str], repeats: int) -> Iterator[Measurement]:
    """Run a comparison with each system in `pythons`, which has their interpreters. MXNet must come first."""
    setup = comparison.setup
    peer: dict[Load, Measurement] = {}
    for system, python in pythons.items():
        with tempfile.TemporaryDirectory() as folder, Network(Path(folder)) as network:
            cluster = Cluster(network, system, setup, python)
            for load in comparison.loads:
                times = cluster.measure(load, 1 if setup.round_trip_ms else repeats)
                found = Measurement(setup, load, system, times, *cluster.result(), peer.get(load))
                if system == "mxnet":
                    peer[load] = found
                yield found


def _run(options: argparse.Namespace) -> list[Measurement]:
    print(HEAD, flush=True)
    run = []
    for comparison in comparisons(options.quick):
        loads = [load for load in comparison.loads if re.search(options.only, f"{comparison.setup}{load}")]
        if not loads:
            continue
        pythons = {"mxnet": options.mxnet} if options.mxnet else {}
        pythons |= dict.fromkeys(options.systems or comparison.systems, sys.executable)
        if comparison.setup.dim or comparison.setup.servers > 1:
            # The unary calls support neither.
            pythons.pop("unary", None)
        found = list(measure(comparison._replace(loads=loads), pythons, options.repeats))
        for load in loads:
            for number, each in enumerate(each for each in found if each.load == load):
                print(f"{'' if number else each.name:45}{describe(each)}", flush=True)
        run += found
    return run


def _program(name: str) -> str:
    if (path := shutil.which(name)) is None:
        raise argparse.ArgumentTypeError(f"there is no program {name!r}")
    return os.path.abspath(path)


def _pattern(text: str) -> str:
    try:
        return re.compile(text).pattern
    except re.error as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not a regular expression: {error}") from None


def main() -> None:
    """Print a line for each load and system, and then the summary."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.kvstore", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--mxnet", metavar="PYTHON", type=_program, help="a Python that has MXNet; needed for the ratios"
    )
    parser.add_argument("--quick", action="store_true", help="a selection that takes about six minutes")
    parser.add_argument("--only", metavar="REGEX", type=_pattern, default="", help="run the lines whose name matches")
    parser.add_argument(
        "--systems",
        nargs="+",
        choices=["shm", "tcp", "enc", "unary"],
        help="run these systems instead of the default ones",
    )
    parser.add_argument("--repeats", type=page.count, default=3, help="each line is the median of this many timings")
    parser.add_argument("--runs", type=page.count, default=1, help="the summary is the median of this many runs")
    parser.add_argument("--write", action="store_true", help="put the summary into docs/performance.md")
    options = parser.parse_args()
    if options.write and (options.only or options.systems or not options.mxnet):
        parser.error("--write needs --mxnet, and cannot be combined with --only or --systems")
    environment = page.environment()
    runs = [_run(options) for _ in range(options.runs)]
    if not runs[0]:
        parser.error(f"no line matches --only {options.only!r}")
    lines = [*summary(runs), environment]
    print("", *lines, sep="\n")
    if wrong := [f"{each.name}, {each.system}" for run in runs for each in run if each.is_wrong]:
        sys.exit(f"these results differ from MXNet's: {'; '.join(wrong)}")
    if options.write:
        page.write_between(page.ROOT / "docs/performance.md", "kvstore", lines)


if __name__ == "__main__":
    main()
