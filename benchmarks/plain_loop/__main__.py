"""Times a step of two workers and of one plain loop, with the same model and the same batch size.

Times are elapsed, and leave out start-up. The variants alternate, each in new processes. Everything takes up to 20
minutes, and needs two idle cores.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks import page
from paramserver.system.temporary import TemporaryFolder

_LAUNCH = ["-m", "paramserver.cli", "launch", "--processes", "2"]
#: The ways that are programs, which `launch` starts.
_PROGRAMS = "program", "connect"
_THREAD_VARIABLES = "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"


class Comparison(NamedTuple):
    """A plain loop, and the ways to train the same model on two processes. `file` has the code of all."""

    file: str
    plain: str
    #: The title of each way.
    ways: dict[str, str]
    #: The number of steps for each batch size, so that a run takes a few seconds.
    steps: dict[int, int]


COMPARISONS = {
    "program": Comparison("numpy_loops.py", "plain", {"program": "program"}, {256: 600, 1024: 200, 4096: 60}),
    "module": Comparison(
        "torch_loops.py",
        "tensors",
        {"module": "module", "two-shards": "module, `shards=2`"},
        {128: 500, 1024: 200, 4096: 60},
    ),
    "loop": Comparison("torch_loops.py", "loader", {"connect": "PyTorch loop"}, {128: 500, 1024: 150, 4096: 40}),
}


def step_s(comparison: Comparison, way: str, batch_size: int, threads: int = 1) -> float:
    """Train once, and return the mean seconds of a step.

    Raises:
        RuntimeError: with its output, if the training fails.
    """
    arguments = [comparison.file, way, str(batch_size), str(comparison.steps[batch_size])]
    variables = os.environ | dict.fromkeys(_THREAD_VARIABLES, str(threads))
    with TemporaryFolder() as folder:
        shutil.copy(Path(__file__).with_name(comparison.file), folder)
        command = [sys.executable, *(_LAUNCH if way in _PROGRAMS else []), *arguments, str(folder / "seconds")]
        with (folder / "log").open("ab") as log:
            done = subprocess.run(command, cwd=folder, env=variables, stdout=log, stderr=log, check=False)
        if done.returncode:
            raise RuntimeError(f"{' '.join(arguments)} has failed:\n{(folder / 'log').read_text(encoding='utf-8')}")
        seconds = max(map(float, (folder / "seconds").read_text(encoding="utf-8").split()))
    print(*arguments, f"with {threads} thread(s): {1000 * seconds:.2f} ms", file=sys.stderr)
    return seconds


def compare(comparison: Comparison, batch_size: int, runs: int) -> list[list[str]]:
    """Return a row of the table for each way."""
    variants = [(comparison.plain, 1), (comparison.plain, 2), *((way, 1) for way in comparison.ways)]
    measured: dict[tuple[str, int], list[float]] = {each: [] for each in variants}
    for run in range(runs):
        # Vary the order, so that no way always follows the same one.
        for way, threads in random.Random(run).sample(variants, len(variants)):
            measured[way, threads].append(step_s(comparison, way, batch_size, threads))
    one_thread = measured.pop((comparison.plain, 1))
    two_threads = measured.pop((comparison.plain, 2))
    rows = []
    for (way, _), seconds in measured.items():
        times = [page.number(1000 * median(each)) for each in (one_thread, two_threads, seconds)]
        ratios = [_ratio(seconds, plain) for plain in (one_thread, two_threads)]
        rows.append([comparison.ways[way], f"{batch_size:,}", *times, *ratios])
    return rows


def _ratio(ours: Sequence[float], plain: Sequence[float]) -> str:
    ratios = [a / b for a, b in zip(ours, plain, strict=True)]
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def main() -> None:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.plain_loop", description=__doc__)
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--only", nargs="+", choices=COMPARISONS, default=[*COMPARISONS], help="measure only these")
    selection.add_argument("--write", action="store_true", help="put the table into docs/performance.md")
    parser.add_argument("--runs", type=page.count, default=3, help="runs of each variant (default: %(default)s)")
    options = parser.parse_args()
    environment = page.environment()
    rows = []
    for name in options.only:
        for batch_size in COMPARISONS[name].steps:
            rows += compare(COMPARISONS[name], batch_size, options.runs)
    times = "loop, 1 thread, ms", "loop, 2 threads, ms", "2 workers, ms"
    head = ["training", "batch", *times, "workers / 1 thread", "workers / 2 threads"]
    lines = [*page.table(head, rows), "", *textwrap.wrap(environment, 120)]
    print(*lines, sep="\n")
    if options.write:
        page.write_between(page.ROOT / "docs/performance.md", "plain loop", lines)


if __name__ == "__main__":
    main()
