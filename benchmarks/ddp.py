"""Compares `paramserver.torch.connect` with `DistributedDataParallel` over gloo: `python -m benchmarks.ddp --help`.

Two single-threaded ranks run `ddp_loop.py`. The set-ups with two machines need namespaces (`benchmarks.machines`), and
run a server on each machine. Our traffic is encrypted, but gloo's is not. A full run takes about ten minutes on two
idle cores.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import textwrap
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.machines import Network
from benchmarks.memory import family
from benchmarks.page import ROOT, count, environment, number, table, write_between
from benchmarks.usage import processor_s
from paramserver.system.supervisor import child_environment
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.security.keys import KEY_VARIABLE, new_key

LOOP = str(ROOT / "benchmarks/ddp_loop.py")
LAUNCH = [sys.executable, "-m", "paramserver.cli", "launch"]


class SetUp(NamedTuple):
    """One row of the table."""

    title: str
    #: The speed of the link between two machines; 0 for one machine.
    mbit: float
    #: The first quarter is not timed.
    steps: int


SET_UPS = {
    "perceptron": SetUp("one machine, perceptron, 0.1 M parameters", 0, 1600),
    "transformer": SetUp("one machine, transformer, 1.1 M", 0, 60),
    "embedding": SetUp("two machines, transformer, 7.2 M (6.4 M in a dense embedding)", 1000, 24),
    "table": SetUp("the same with `sparse=True`", 1000, 40),
}


class Cost(NamedTuple):
    """The seconds of one step."""

    elapsed_s: float
    #: Summed over all processes, including the launcher and the servers.
    processor_s: float


def start(stack: ExitStack, folder: Path, way: str, model: str, set_up: SetUp) -> list[subprocess.Popen[Any]]:
    """Start the ranks. Closing the stack stops them."""
    loop = [LOOP, way, model, str(set_up.steps), str(folder)]
    threads = {"OMP_NUM_THREADS": "1"}
    if set_up.mbit:
        network = stack.enter_context(Network(folder))
        machines = [network.add(set_up.mbit), network.add(set_up.mbit)]
        command = [sys.executable, *loop] if way == "ddp" else [*LAUNCH, "--server-per-machine", *loop]
        group = threads | {"WORLD_SIZE": "2", "MASTER_ADDR": machines[0].host, "GLOO_SOCKET_IFNAME": "eth0"}
        return [machine.start(command, group | {"RANK": str(rank)}) for rank, machine in enumerate(machines)]
    commands = [([*LAUNCH, "--processes", "2", *loop], threads)]
    if way == "ddp":
        commands = [([sys.executable, *loop], threads | {"RANK": rank, "GLOO_SOCKET_IFNAME": "lo"}) for rank in "01"]
    started = []
    for command, variables in commands:
        started.append(stack.enter_context(subprocess.Popen(command, cwd=folder, env=child_environment(variables))))
        stack.callback(started[-1].terminate)
    return started


def measure(way: str, model: str, set_up: SetUp) -> Cost:
    """Train once, and return the median time of a step and its mean processor time."""
    with TemporaryFolder() as folder, ExitStack() as stack:
        started = start(stack, folder, way, model, set_up)

        def wait_for(steps: int) -> list[float]:
            while len(ends := _step_ends(folder)) < steps:
                if any(each.poll() for each in started):
                    raise RuntimeError(f"{set_up.title} has failed with {way}")
                time.sleep(0.05)
            return ends

        wait_for(set_up.steps // 4)
        pids = [pid for each in started for pid in family(each.pid)]
        first = len(_step_ends(folder))
        used_s = -_processor_s(pids)
        # Stop early, because a process that has ended no longer has a clock.
        ends = wait_for(set_up.steps * 9 // 10)
        used_s += _processor_s(pids)
        for each in started:
            each.wait()
    return Cost(median(b - a for a, b in pairwise(ends[first - 1 :])), used_s / (len(ends) - first))


def _step_ends(folder: Path) -> list[float]:
    with suppress(FileNotFoundError):
        return [*map(float, (folder / "steps.txt").read_text(encoding="ascii").split("\n")[:-1])]
    return []


def _processor_s(pids: Sequence[int]) -> float:
    return sum(map(processor_s, pids))


def compare(model: str, pairs: int) -> list[str]:
    """Return a row of the table: the median step times, and the median and range of the pairs' ratios."""
    set_up = SET_UPS[model]
    costs = [(measure("ddp", model, set_up), measure("connect", model, set_up)) for _ in range(pairs)]
    row = [set_up.title, *(number(1000 * median(each.elapsed_s for each in way)) for way in zip(*costs, strict=True))]
    for kind in range(2):
        ratios = sorted(ours[kind] / theirs[kind] for theirs, ours in costs)
        row.append(f"{median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")
    print(*row, sep=" | ", file=sys.stderr)
    return row


def main() -> None:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.ddp", description="Compare connect with DDP.")
    parser.add_argument("--only", nargs="+", choices=[*SET_UPS], default=[*SET_UPS])
    parser.add_argument("--pairs", type=count, default=3, help="number of pairs of runs (DDP and connect)")
    parser.add_argument("--write", action="store_true", help="put the table into docs/performance.md")
    chosen = parser.parse_args()
    where = environment()
    os.environ[KEY_VARIABLE] = new_key()
    heads = ["two ranks", "DDP, ms", "`connect`, ms", "ratio", "ratio of processor time"]
    lines = [*table(heads, [compare(model, chosen.pairs) for model in chosen.only]), "", *textwrap.wrap(where, 120)]
    print("\n".join(lines))
    if chosen.write:
        write_between(ROOT / "docs/performance.md", "connect", lines)


if __name__ == "__main__":
    main()
