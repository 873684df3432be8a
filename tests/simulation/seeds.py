"""Many seeds, on several processes."""

from __future__ import annotations

import gc
from collections import Counter
from multiprocessing import get_context
from typing import NamedTuple

from tests.simulation.oracle import Undecided
from tests.simulation.world import World

#: Seeds that one process takes at a time.
CHUNK = 50


class Broken(NamedTuple):
    """A seed that violated a guarantee."""

    seed: int
    reason: str

    def __str__(self) -> str:
        return f"seed {self.seed}: {self.reason}\n    make simulate SEED={self.seed}"


class Outcome(NamedTuple):
    """The results of some seeds."""

    broken: list[Broken]
    #: How often they reached each of `SITUATIONS`.
    situations: Counter[str]


def run_all(seeds: range, processes: int) -> Outcome:
    """Run the seeds on several processes."""
    chunks = [seeds[start : start + CHUNK] for start in range(0, len(seeds), CHUNK)]
    with get_context("spawn").Pool(processes) as pool:
        parts = list(pool.imap_unordered(run_each, chunks))
    return Outcome(
        sorted(each for part in parts for each in part.broken), sum((p.situations for p in parts), Counter())
    )


def run_each(seeds: range) -> Outcome:
    """Run the seeds in this process."""
    found = Outcome([], Counter())
    for seed in seeds:
        world = World(seed)
        try:
            world.run()
        except Undecided:
            continue
        except Exception as error:
            found.broken.append(Broken(seed, f"{type(error).__name__}: {error}"))
        found.situations.update(world.situations.counts)
    gc.collect()
    return found
