"""Compares `paramserver.torch.join` with `DistributedDataParallel` over gloo: `python -m benchmarks.pytorch --help`.

Both train with two processes of one thread each, see `pytorch_loops.py`. It needs PyTorch and, for two machines,
namespaces (`benchmarks.machines`). Our traffic is encrypted, and that of gloo is not. Takes about
three minutes on an idle machine with two cores.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.machines import Network
from benchmarks.memory import SAMPLE_EVERY_S, family, proportional_bytes
from benchmarks.page import ROOT, environment, number, table, write_between
from paramserver.system.supervisor import child_environment
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.security.keys import KEY_VARIABLE, new_key

SCRIPT = str(ROOT / "benchmarks/pytorch_loops.py")
COMMAND = [sys.executable, "-m", "paramserver.cli"]

#: The description of each model, and its timed steps in a turn.
MODELS = {
    "small": ("perceptron, 0.1 M parameters", 200),
    "convolutions": ("convolutional network, 0.1 M", 20),
    "transformer": ("transformer, 1.1 M", 10),
    "wide": ("perceptron, 25 M", 5),
}

#: DDP, and `join` with one shard for each process and with the default.
WAYS = ("ddp", "2", "4")

#: Examples per second in each turn, by model and way.
Speeds = dict[tuple[str, str], list[float]]


def turns_of(models: Sequence[str], turns: int) -> list[str]:
    """Return the arguments of the script."""
    return [f"{model}:{way}:{MODELS[model][1]}" for model in models for _ in range(turns) for way in WAYS]


def speeds_in(folder: Path, turns: Sequence[str]) -> Speeds:
    """Add up what the two processes have measured."""
    found: Speeds = {}
    ranks = [json.loads((folder / f"speeds-{rank}.json").read_text(encoding="utf-8")) for rank in range(2)]
    for turn, *speeds in zip(turns, *ranks, strict=True):
        if None in speeds:
            raise RuntimeError(f"a process has missed timed steps of {turn}")
        model, way, _ = turn.split(":")
        found.setdefault((model, way), []).append(sum(speeds))
    return found


def launch(folder: Path, turns: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start both processes on this machine."""
    command = [*COMMAND, "launch", "--processes", "2", SCRIPT, str(folder), *turns]
    return subprocess.Popen(command, cwd=folder, env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"})


def on_one_machine(turns: Sequence[str]) -> Speeds:
    """Measure two processes on this machine."""
    with TemporaryFolder() as folder:
        launch(folder, turns).wait()
        return speeds_in(folder, turns)


def on_two_machines(turns: Sequence[str], mbit: float) -> Speeds:
    """Measure one process on each of two machines."""
    with TemporaryFolder() as folder, Network(folder) as network:
        machines = [network.add(mbit) for _ in range(2)]
        group = {"WORLD_SIZE": "2", "MASTER_ADDR": machines[0].host, "GLOO_SOCKET_IFNAME": "eth0"}
        command = [*COMMAND, "launch", "--processes", 1, SCRIPT, folder, *turns]
        launchers = [
            machine.start(command, group | {"RANK": str(rank), "FIRST_RANK": str(rank)})
            for rank, machine in enumerate(machines)
        ]
        while None in (codes := [each.poll() for each in launchers]) and not any(codes):
            time.sleep(0.2)
        return speeds_in(folder, turns)


def peak_bytes(model: str, way: str) -> int:
    """Return the peak memory of all processes together. For `join`, that includes the launcher and the server."""
    turns, peak = [f"{model}:{way}:2"], 0
    with TemporaryFolder() as folder:
        if way == "ddp":
            variables = [child_environment({"GLOO_SOCKET_IFNAME": "lo", "LOCAL_RANK": rank}) for rank in "01"]
            started = [subprocess.Popen([sys.executable, SCRIPT, str(folder), *turns], env=each) for each in variables]
        else:
            started = [launch(folder, turns)]
        while None in [each.poll() for each in started]:
            peak = max(peak, sum(proportional_bytes(pid) for each in started for pid in family(each.pid)))
            time.sleep(SAMPLE_EVERY_S)
        speeds_in(folder, turns)
    return peak


def speed_rows(place: str, speeds: Speeds) -> Iterator[list[str]]:
    """Yield a row for each model: the medians, and the median and the range of the ratios to DDP."""
    for model in dict.fromkeys(model for model, _ in speeds):
        cells = [number(statistics.median(speeds[model, "ddp"]))]
        for way in WAYS[1:]:
            ratios = sorted(a / b for a, b in zip(speeds[model, way], speeds[model, "ddp"], strict=True))
            cells.append(f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")
        yield [place, MODELS[model][0], *cells]


def main() -> None:
    """Measure and print the tables."""
    parts = ["one", "two", "memory"]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pytorch", description="Compare join with DDP.")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts, help="one machine, two machines, memory")
    parser.add_argument("--models", nargs="+", choices=MODELS, help="default: those that suit each part")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--mbit", type=float, default=1000.0, help="Mbit/s of the link, in each direction")
    parser.add_argument("--write", action="store_true", help="put the tables into docs/launch.md")
    chosen, where, rows, lines = parser.parse_args(), environment(), list[list[str]](), list[str]()
    os.environ[KEY_VARIABLE] = new_key()
    if "one" in chosen.parts:
        rows += speed_rows("one machine", on_one_machine(turns_of(chosen.models or [*MODELS], chosen.turns)))
    if "two" in chosen.parts:
        turns, place = turns_of(chosen.models or ["transformer"], chosen.turns), f"two machines, {chosen.mbit:g} Mbit/s"
        rows += speed_rows(place, on_two_machines(turns, chosen.mbit))
    if rows:
        lines += [*table(["where", "model", "DDP, examples/s", "`shards=2` / DDP", "`shards=4` / DDP"], rows), ""]
    if "memory" in chosen.parts:
        rows = []
        for model in chosen.models or ["wide"]:
            theirs, *ours = (peak_bytes(model, way) for way in WAYS)
            rows.append([MODELS[model][0], number(theirs / 1e6), *(f"{each / theirs:.2f}" for each in ours)])
        lines += [*table(["model", "DDP, peak memory in MB", "`shards=2` / DDP", "`shards=4` / DDP"], rows), ""]
    lines += textwrap.wrap(where, 120)
    print("\n".join(lines))
    if chosen.write:
        write_between(ROOT / "docs/launch.md", "ddp", lines)


if __name__ == "__main__":
    main()
