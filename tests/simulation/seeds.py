"""Many seeds, on several processes."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator, Sequence
from multiprocessing import get_context
from typing import NamedTuple

from tests.simulation.focuses import NAMED
from tests.simulation.oracle import Undecided
from tests.simulation.reach import Reach
from tests.simulation.world import World


class Seed(NamedTuple):
    """A seed, and the name of its focus; empty for an ordinary seed."""

    number: int
    focus: str = ""

    def __str__(self) -> str:
        return f"make simulate SEED={self.number}" + (f" FOCUS={self.focus}" if self.focus else "")


class Outcome(NamedTuple):
    """The result of one seed."""

    seed: Seed
    #: The guarantee that it violated; usually empty.
    violation: str
    reach: Reach


def run_all(seeds: Sequence[Seed], processes: int) -> Iterator[Outcome]:
    """Run the seeds on several processes, and yield their results in order."""
    with get_context("spawn").Pool(processes, _freeze_imports) as pool:
        yield from pool.imap(run_one, seeds, chunksize=5)


def _freeze_imports() -> None:
    """Keep the garbage collector from scanning all modules again and again."""
    gc.freeze()


def run_one(seed: Seed) -> Outcome:
    """Run a seed in this process."""
    world = World(seed.number, focus=NAMED.get(seed.focus))
    try:
        world.run()
    except Undecided:
        return Outcome(seed, "", Reach.of(world, has_verdict=False))
    # A cancellation is no `Exception`. It would end this process, and the pool would wait forever.
    except (Exception, asyncio.CancelledError) as error:
        return Outcome(seed, f"{type(error).__name__}: {error}", Reach.of(world, has_verdict=True))
    return Outcome(seed, "", Reach.of(world, has_verdict=True))
