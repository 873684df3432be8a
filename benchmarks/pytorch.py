"""Compares `paramserver.torch.join` with `DistributedDataParallel` over gloo: `python -m benchmarks.pytorch --help`.

Each process has one thread, see `pytorch_loops.py`. Several machines need namespaces (`benchmarks.machines`). Our
traffic is encrypted, and that of gloo is not. Everything takes about 25 minutes on an idle machine with two cores.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.machines import Network
from benchmarks.memory import family, proportional_bytes
from benchmarks.page import ROOT, environment, table, write_between
from paramserver.system.supervisor import child_environment
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.security.keys import KEY_VARIABLE, new_key

SCRIPT = str(ROOT / "benchmarks/pytorch_loops.py")
LAUNCH = [sys.executable, "-m", "paramserver.cli", "launch"]


class SetUp(NamedTuple):
    """One row of the table."""

    title: str
    machines: int = 4
    processes: int = 1
    model: str = "sleeper"
    #: The parameters of the sleeper, the words of the transformer, or the width of the perceptron.
    size: int = 1_000_000
    compute_s: float = 0.3
    #: In each turn. The second half is timed.
    steps: int = 16
    mbit: float = 200
    round_trip_s: float = 0.0
    #: How many times slower the last machine computes, and sends.
    last_slowness: float = 1
    last_link_slowness: float = 1
    #: For DDP. Its default of 25 MB gives eight to a model of 50 million parameters. Round trips call for fewer.
    buckets: int = 8
    join: dict[str, Any] = {}  # noqa: RUF012


SET_UPS = {
    "2x1": SetUp("2 × 1", 2),
    "4x1": SetUp("4 × 1"),
    "8x1": SetUp("8 × 1", 8),
    "4x2": SetUp("4 × 2", 4, 2),
    "2x4": SetUp("2 × 4", 2, 4),
    "slow-link": SetUp("4 × 1, one link at a quarter of the speed", last_link_slowness=4),
    "far": SetUp("4 × 1, round trips of 20 ms", round_trip_s=0.02, buckets=4),
    "bfloat16": SetUp('4 × 1, `wire="bfloat16"` against float32', join={"wire": "bfloat16"}),
    "slow-machine": SetUp("4 × 1, 8 parts, one machine three times slower", last_slowness=3, join={"shards": 8}),
    "gigabit": SetUp("4 × 1, 10 M parameters, 1 Gbit/s, 0.6 s", size=10_000_000, compute_s=0.6, mbit=1000),
    "embedding": SetUp(
        "2 × 1, real transformer, 7.2 M (6.4 M embedding), 1 Gbit/s", 2, 1, "transformer", 50_000, mbit=1000
    ),
    "small": SetUp("1 × 2, real perceptron, 0.1 M", 1, 2, "perceptron", 128, steps=600),
    "convolutions": SetUp("1 × 2, real convolutional network, 0.1 M", 1, 2, "convolutions", steps=60),
    "transformer": SetUp("1 × 2, real transformer, 1.1 M", 1, 2, "transformer", 2000, steps=30),
    "wide": SetUp("1 × 2, real perceptron, 25 M", 1, 2, "perceptron", 2048),
}

LARGE = SetUp("100 M parameters", 1, 2, "perceptron", 4096, steps=300)


class Step(NamedTuple):
    """A line that the script has written."""

    turn: float
    number: float
    parts: float
    pid: float
    ended_at: float


def steps_of(folder: Path, rank: int) -> list[Step]:
    """Return the steps of a process so far."""
    file = folder / f"steps-{rank}.txt"
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    return [Step(*map(float, line.split())) for line in lines]


def durations(steps: Sequence[Step]) -> list[float]:
    """Return the seconds of each step but the first."""
    return [b.ended_at - a.ended_at for a, b in pairwise(steps)]


def launch(stack: ExitStack, folder: Path, set_up: SetUp, ways: Sequence[str]) -> list[subprocess.Popen[Any]]:
    """Start the script on all machines, until the stack is closed. With DDP alone, none of our processes runs."""
    script = [SCRIPT, str(folder), json.dumps(set_up._asdict()), *ways]
    command = [*LAUNCH, "--processes", str(set_up.processes), *script]
    if set_up.machines == 1:
        started = []
        for rank in range(1 if "join" in ways else set_up.processes):
            variables = child_environment({"GLOO_SOCKET_IFNAME": "lo", "PARAMSERVER_LOCAL_RANK": str(rank)})
            process = subprocess.Popen(
                command if "join" in ways else [sys.executable, *script], cwd=folder, env=variables
            )
            started.append(stack.enter_context(process))
            stack.callback(process.terminate)
        return started
    network = stack.enter_context(Network(folder))
    machines = [network.add(set_up.mbit) for _ in range(set_up.machines)]
    machines[-1].limit(set_up.mbit / set_up.last_link_slowness)
    for machine in machines if set_up.round_trip_s else ():
        machine.delay(set_up.round_trip_s / 4)
    group = {"WORLD_SIZE": str(len(machines)), "MASTER_ADDR": machines[0].host, "GLOO_SOCKET_IFNAME": "eth0"}
    return [each.start(command, group | {"RANK": str(n), "MACHINE": str(n)}) for n, each in enumerate(machines)]


def compare(set_up: SetUp, turns: int) -> list[str]:
    """Return a row of the table: the medians of the steps, and the median and the range of the turns' ratios."""
    with TemporaryFolder() as folder, ExitStack() as stack:
        started = launch(stack, folder, set_up, ["ddp", "join"] * turns)
        while None in (codes := [each.poll() for each in started]) and not any(codes):
            time.sleep(0.5)
        if any(codes):
            raise RuntimeError(f"{set_up.title} has failed")
        timed = [each for each in steps_of(folder, 0) if each.number >= set_up.steps // 2]
    seconds = [median(durations([each for each in timed if each.turn == turn])) for turn in range(2 * turns)]
    theirs, ours = seconds[::2], seconds[1::2]
    ratios = sorted(a / b for a, b in zip(ours, theirs, strict=True))
    row = [set_up.title, f"{median(theirs):.3g}", f"{median(ours):.3g}"]
    print(*(row := [*row, f"{median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"]), sep=" | ", file=sys.stderr)
    return row


def peak_bytes(started: Sequence[subprocess.Popen[Any]], is_over: Callable[[], object]) -> int:
    """Wait for a condition, and return the peak memory of all processes, with the launcher and the server."""
    peak = 0
    while not is_over():
        if any(each.poll() is not None for each in started):
            raise RuntimeError("the script has ended")
        peak = max(peak, sum(proportional_bytes(pid) for each in started for pid in family(each.pid)))
        time.sleep(0.5)
    return peak


def pauses() -> Iterator[list[str]]:
    """Yield rows for a large model: how much longer than usual the longest step is, and the peak memory."""

    def phase(is_over: Callable[[], object]) -> tuple[list[float], int]:
        before = len(steps_of(folder, 0))
        peak = max(peak_bytes(started, is_over), peak_bytes(started, after(3)))
        seconds = durations(steps_of(folder, 0)[max(0, before - 1) :])
        print("steps:", *(f"{each:.1f}" for each in seconds), file=sys.stderr)
        return seconds, peak

    def after(count: int) -> Callable[[], bool]:
        end = len(steps_of(folder, 0)) + count
        return lambda: len(steps_of(folder, 0)) >= end

    def row(title: str, seconds: list[float], peak: int) -> list[str]:
        pause = f"{max(seconds) / usual_s - 1:.1f}"
        return [title, f"{median(seconds):.2f}", pause, f"{peak / 1e9:.1f}", f"{peak / theirs:.2f}"]

    with TemporaryFolder() as folder, ExitStack() as stack:
        started = launch(stack, folder, LARGE, ["ddp"])
        phase(after(1))
        seconds, theirs = phase(after(6))
        usual_s = median(seconds)
        yield row("DDP", seconds, theirs)
    with TemporaryFolder() as folder, ExitStack() as stack:
        started = launch(stack, folder, LARGE, ["join"])
        phase(after(1))
        seconds, peak = phase(after(6))
        usual_s, saved = median(seconds), {*folder.rglob("[0-9]*.json")}
        yield row("`join`", seconds, peak)
        yield row("until a state is saved", *phase(lambda: {*folder.rglob("[0-9]*.json")} - saved))
        *_, last = steps_of(folder, 1)
        os.kill(int(last.pid), signal.SIGKILL)

        def has_returned() -> bool:
            return steps_of(folder, 1)[-1].pid != last.pid and steps_of(folder, 0)[-1].parts == 1

        yield row("from a kill until the new process takes part", *phase(has_returned))


def main() -> None:
    """Measure and print the tables."""
    names = [*SET_UPS, "large"]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pytorch", description="Compare join with DDP.")
    parser.add_argument("--only", nargs="+", choices=names, default=names, help="large: pauses and memory")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--write", action="store_true", help="put the tables into docs/performance.md")
    chosen, where, lines = parser.parse_args(), environment(), list[str]()
    os.environ[KEY_VARIABLE] = new_key()
    if rows := [compare(SET_UPS[name], chosen.turns) for name in chosen.only if name in SET_UPS]:
        lines += [*table(["machines × processes", "DDP, s", "`join`, s", "`join` / DDP"], rows), ""]
    if "large" in chosen.only:
        heads = [LARGE.title, "median step, s", "longest pause, in steps", "peak memory, GB", "memory / DDP"]
        lines += [*table(heads, [*pauses()]), ""]
    lines += textwrap.wrap(where, 120)
    print("\n".join(lines))
    if chosen.write:
        write_between(ROOT / "docs/performance.md", "ddp", lines)


if __name__ == "__main__":
    main()
