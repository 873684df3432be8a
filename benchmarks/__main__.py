"""Times synchronous rounds of two workers beside other programs: `python -m benchmarks [--write]`.

In a round each worker sends a gradient, the gradients are added up and applied, and each worker gets the new
parameters. Nothing is computed. Takes less than ten minutes on an idle machine.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable

from benchmarks.page import ROOT, environment, number, table, write_between
from benchmarks.rounds import time_peer, time_rounds
from benchmarks.sockets import time_sockets
from paramserver.wire.security.keys import use_no_key

PAGE = ROOT / "docs/performance.md"

WORKERS = 2
#: Rounds by number of parameters.
ROUNDS = {1_000: 2_000, 1_000_000: 200, 25_000_000: 20}
#: Each figure is the median of this many runs, minutes apart.
REPEATS = 3


#: By column of the table: (parameters, rounds) to the milliseconds of a median round.
PROGRAMS: dict[str, Callable[[int, int], float | None]] = {
    "shared memory": lambda size, rounds: time_rounds(size, WORKERS, rounds, "shm").median_ms,
    "TCP": lambda size, rounds: time_rounds(size, WORKERS, rounds, "stream").median_ms,
    "bare sockets": lambda size, rounds: 1e3 * statistics.median(time_sockets(size, WORKERS, rounds)),
    "gloo": lambda size, rounds: time_peer("gloo_allreduce.py", size, WORKERS, rounds),
    "Ray": lambda size, rounds: time_peer("ray_actors.py", size, WORKERS, rounds),
}


def measure(rounds: dict[int, int], repeats: int) -> list[str]:
    """Return the table: a line for each size, a column for each program, milliseconds."""
    runs = [
        {(size, name): time(size, count) for size, count in rounds.items() for name, time in PROGRAMS.items()}
        for _ in range(repeats)
    ]
    body = []
    for size in rounds:
        found = [[ms for run in runs if (ms := run[size, name]) is not None] for name in PROGRAMS]
        body.append([f"{size:,}", *(number(statistics.median(times)) if times else "–" for times in found)])
    return table(["parameters", *(f"{name}, ms" for name in PROGRAMS)], body)


def main() -> None:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description="Time rounds beside other programs.")
    parser.add_argument("--write", action="store_true", help=f"put the table into docs/{PAGE.name}")
    parser.add_argument("--repeats", type=int, default=REPEATS)
    chosen = parser.parse_args()
    # The other programs do not encrypt either.
    use_no_key()
    where = environment()
    lines = [*measure(ROUNDS, chosen.repeats), "", where]
    print("\n".join(lines))
    if chosen.write:
        write_between(PAGE, "rounds", lines)


if __name__ == "__main__":
    main()
