"""`python -m tests.simulation`: run seeds, or one seed with its trace."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from itertools import product

from tests.simulation.focuses import NAMED
from tests.simulation.reach import Reach
from tests.simulation.seeds import Seed, run_all
from tests.simulation.world import World


def main(argv: Sequence[str] | None = None) -> int:
    """Run the requested seeds. Return 1 if a guarantee was violated, or ordinary seeds reach too little."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description="Simulate training under faults.")
    parser.add_argument("--seed", type=int, nargs="+", help="run these and show their traces")
    parser.add_argument("--seeds", type=int, default=10_000, help="the number of seeds")
    parser.add_argument("--first", type=int, default=0, help="begin with this one")
    parser.add_argument("--focus", choices=[*NAMED, "each"], metavar="NAME", help="a name in focuses.py, or `each`")
    parser.add_argument("--processes", type=int, default=2)
    arguments = parser.parse_args(argv)
    names = list(NAMED) if arguments.focus == "each" else [arguments.focus or ""]
    if arguments.seed is not None:
        for name, number in product(names, arguments.seed):
            World(number, print, NAMED.get(name)).run()
        return 0
    started = time.perf_counter()
    numbers = range(arguments.first, arguments.first + arguments.seeds)
    reach, broken = Reach(), 0
    for outcome in run_all([Seed(*each) for each in product(numbers, names)], arguments.processes):
        reach.add(outcome.reach)
        if outcome.violation:
            broken += 1
            print(f"{outcome.seed}: {outcome.violation}", file=sys.stderr)
    print(reach.describe())
    shortfalls = [] if arguments.focus else reach.shortfalls()
    for shortfall in shortfalls:
        print(f"the simulation reaches too little: {shortfall}", file=sys.stderr)
    print(f"{reach.seeds} seeds in {time.perf_counter() - started:.1f} s, {broken} broken")
    return 1 if broken or shortfalls else 0


if __name__ == "__main__":
    sys.exit(main())
