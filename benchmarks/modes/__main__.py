"""Trains PyTorch loops in `sync` and `async`, with no other change: `python -m benchmarks.modes u.data`.

Each rank is a process. In `async`, the ranks sleep so that their steps take from one to four units of time. The result
of `sync` does not depend on speed, so there they do not sleep. Takes about 20 minutes.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import paramserver as ps
import paramserver.torch
from benchmarks.modes.problems import problems
from benchmarks.modes.rank import train
from benchmarks.page import ROOT, count, environment, table, write_between

PAGE = ROOT / "docs/performance.md"


def measure(movielens: Path, workers: int, seeds: int) -> list[list[str]]:
    """Return a row of the table for each problem."""
    context = multiprocessing.get_context("spawn")
    rows = []
    with (
        ps.LocalCluster(workers=0) as cluster,
        context.Manager() as manager,
        ProcessPoolExecutor(workers, context) as pool,
    ):
        start = manager.Barrier(workers)
        for title in problems(movielens):
            rows.append([title, str(workers)])
            for mode in ("sync", "async"):
                scores = []
                for seed in range(seeds):
                    work = partial(train, cluster.address, movielens, title, mode, seed, workers, start)
                    score, *_ = pool.map(work, range(workers))
                    scores.append(score)
                rows[-1].append(f"{statistics.fmean(scores):.3f} ({min(scores):.3f} to {max(scores):.3f})")
            print(*rows[-1], sep="; ", flush=True)
    return rows


def main() -> None:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.modes", description=__doc__)
    parser.add_argument("movielens", type=Path, help="the file u.data of MovieLens 100k, from grouplens.org")
    parser.add_argument("--ranks", type=count, nargs="+", default=[4, 16])
    parser.add_argument("--seeds", type=count, default=3)
    parser.add_argument("--write", action="store_true", help=f"update docs/{PAGE.name}")
    chosen = parser.parse_args()
    if min(chosen.ranks) < 2:
        parser.error("--ranks must be 2 or more")
    os.environ["OMP_NUM_THREADS"] = "1"
    where = environment()
    rows = [row for workers in chosen.ranks for row in measure(chosen.movielens, workers, chosen.seeds)]
    lines = [*table(["model and score", "ranks", "`sync`", "`async`"], sorted(rows, key=lambda row: row[0])), "", where]
    print("\n".join(lines))
    if chosen.write:
        write_between(PAGE, "modes", lines)


if __name__ == "__main__":
    main()
