"""Measures the peak memory of a training run, in multiples of the model's size.

`python -m benchmarks.memory [--size 50000000] [--workers 2 --shards 4] [--write]`. The model is one PyTorch matrix,
trained with Adam. Memory is the proportional set size, so a page that processes share counts once in their sum. The
same training with a tiny model shows how much the libraries take, which is subtracted. Exit status 0: every set-up is
within its limit.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import textwrap
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks.page import ROOT, environment, table, write_between

#: The smallest model for which the server imports the same libraries as for a large one.
TINY = 100_000
SAMPLE_EVERY_S = 0.05

#: The arguments are the size, the number of workers (None for a plain loop) and the number of shards.
TRAINING = """
import torch

CLASSES, BATCH, STEPS = 1000, 16, 4
size, workers, shards = {}, {}, {}
module, loss = torch.nn.Linear(size // CLASSES, CLASSES), torch.nn.CrossEntropyLoss()
data = torch.randn(STEPS * BATCH, module.in_features), torch.arange(STEPS * BATCH)
if workers is None:
    adam = torch.optim.Adam(module.parameters())
    for x, y in zip(*(each.split(BATCH) for each in data)):
        adam.zero_grad()
        loss(module(x), y).backward()
        adam.step()
else:
    import paramserver
    paramserver.train(module, data, loss=loss, steps=STEPS, batch_size=BATCH, workers=workers, shards=shards)
"""


class SetUp(NamedTuple):
    """How the model is trained."""

    name: str
    #: None for a plain PyTorch loop.
    workers: int | None
    shards: int
    #: Maximum memory of all processes together, in multiples of the model's size.
    limit: float = float("inf")


SET_UPS = (
    SetUp("a plain PyTorch loop", None, 1),
    SetUp("in process, 4 shards", 0, 4, 9),
    SetUp("2 workers, 4 shards", 2, 4, 15),
    SetUp("2 workers, 16 shards", 2, 16, 19),
)


def family(pid: int) -> list[int]:
    """Return a process and all its descendants."""
    children: dict[int, list[int]] = {}
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError, IndexError):
            # The name of the program comes before the parent, and may contain spaces.
            children.setdefault(int(file.read_bytes().rpartition(b")")[2].split()[1]), []).append(int(file.parent.name))
    found = [pid]
    for each in found:
        found += children.get(each, ())
    return found


def proportional_bytes(pid: int) -> int:
    """Return the proportional set size of a process; 0 if it has ended."""
    with suppress(OSError):
        if match := re.search(rb"^Pss: *(\d+) kB", Path(f"/proc/{pid}/smaps_rollup").read_bytes(), re.MULTILINE):
            return 1024 * int(match[1])
    return 0


def peak_bytes(program: str) -> tuple[int, int]:
    """Run Python code, and return the peak memory of all its processes together, and that of the largest one.

    Raises:
        subprocess.CalledProcessError: if the code fails.
    """
    samples = [[0]]
    with subprocess.Popen([sys.executable, "-c", program]) as process:
        while process.poll() is None:
            samples.append([proportional_bytes(pid) for pid in family(process.pid)])
            time.sleep(SAMPLE_EVERY_S)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, "the training")
    return max(map(sum, samples)), max(map(max, samples))


def in_models(set_up: SetUp, size: int) -> list[float]:
    """Return `peak_bytes` without the libraries, in multiples of a float32 model with `size` parameters."""
    tiny, large = (peak_bytes(TRAINING.format(each, set_up.workers, set_up.shards)) for each in (TINY, size))
    return [round((whole - libraries) / (4 * size), 1) for whole, libraries in zip(large, tiny, strict=True)]


def main() -> int:
    """Run the measurements and print them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=int, default=50_000_000, help="number of parameters")
    parser.add_argument("--workers", type=int, help="measure only this number of workers; 0: in process")
    parser.add_argument("--shards", type=int, default=4, help="with --workers: the number of shards")
    parser.add_argument("--write", action="store_true", help="write the table into docs/performance.md")
    options = parser.parse_args()
    chosen = SetUp(f"{options.workers} workers, {options.shards} shards", options.workers, options.shards)
    machine, rows, exceeded = environment(), [], []
    for set_up in SET_UPS if options.workers is None else [chosen]:
        together, largest = in_models(set_up, options.size)
        print(f"{set_up.name}: {together} models, {largest} in the largest process", flush=True)
        rows.append([set_up.name, str(together), str(largest)])
        if together > set_up.limit:
            exceeded.append(f"{set_up.name} needs more than {set_up.limit} models")
    if options.write:
        lines = table(["training", "all processes, in models", "the largest process"], rows)
        note = textwrap.wrap(f"{options.size:,} parameters. {machine}", 120)
        write_between(ROOT / "docs/performance.md", "memory", [*lines, "", *note])
    print(f"FAIL: {'; '.join(exceeded)}" if exceeded else "PASS")
    return bool(exceeded)


if __name__ == "__main__":
    sys.exit(main())
