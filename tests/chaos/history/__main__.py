"""Runs real servers and ranks under faults, and checks every θ that a rank or a reader has seen. It needs Linux.

A seed chooses the setup and the faults, but not the timing, so a failure may need several runs to appear again.
A failed run keeps its history, logs and state directories.
"""

from __future__ import annotations

import argparse
import multiprocessing
import shutil
import sys
import tempfile
import time
from collections import Counter
from functools import partial
from itertools import count, islice
from pathlib import Path

from tests.chaos.history.check import violations
from tests.chaos.history.cluster import why_no_namespaces
from tests.chaos.history.reach import reach
from tests.chaos.history.run import run
from tests.chaos.history.scenario import FAULTS, Scenario, draw


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.history", description=__doc__)
    parser.add_argument("--runs", type=int, default=1, help="number of runs, each with the next seed")
    parser.add_argument("--first", "--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=4, help="number of runs at the same time")
    parser.add_argument("--fault", choices=FAULTS, help="skip the seeds that lack this fault")
    parser.add_argument("--large-tables", action="store_true", help="give each server a table of more than 16 MiB")
    parser.add_argument("--out", type=Path, default=Path("runs/history"), help="folder for the failed runs")
    options = parser.parse_args()

    no_namespaces = why_no_namespaces()
    scenarios = ((seed, draw(seed, not no_namespaces, options.large_tables)) for seed in count(options.first))
    if no_namespaces and options.fault in ("cut", "power off"):
        parser.error(no_namespaces)
    chosen = islice((each for each in scenarios if options.fault in (None, *_faults_of(each[1]))), options.runs)
    options.out.mkdir(parents=True, exist_ok=True)
    totals, runs = Counter[str](), Counter[str]()
    failed = 0
    with multiprocessing.Pool(options.jobs) as pool:
        for has_failed, counts in pool.imap_unordered(partial(_run_and_check, options.out.absolute()), chosen):
            failed += has_failed
            totals += counts
            runs.update((+counts).keys())

    print(f"\n{'reach':48} {'times':>7} {'runs':>5}")
    for name in sorted({*totals, *(f"fault: {name}" for name in FAULTS)}):
        print(f"{name:48} {totals[name]:7} {runs[name]:5}")
    if no_namespaces:
        print(f"All runs were local, without faults of the network, because {no_namespaces}")
    print(f"{failed} of {options.runs} runs failed")
    return 1 if failed else 0


def _faults_of(scenario: Scenario) -> list[str]:
    return [name for incident in scenario.incidents for name, _ in incident.faults]


def _run_and_check(out: Path, seeded: tuple[int, Scenario]) -> tuple[bool, Counter[str]]:
    seed, scenario = seeded
    folder = Path(tempfile.mkdtemp(prefix=f"seed-{seed}-", dir=out))
    began = time.monotonic()
    history = run(scenario, folder)
    found = violations(scenario, history)
    verdict = f"FAILED, see {folder}" if found else "passed"
    setup = f"{scenario.mode}, {scenario.servers} × server, {scenario.placement}"
    print(
        "\n    ".join([f"seed {seed} ({setup}, {time.monotonic() - began:.0f} s): {verdict}", *found[:5]]), flush=True
    )
    if not found:
        shutil.rmtree(folder)
    return bool(found), reach(scenario, history)


if __name__ == "__main__":
    sys.exit(main())
