"""`python -m tests.sweep.jobs`: run seeds, and print how often each kind of fault occurs."""

from __future__ import annotations

import argparse
import gc
import json
import logging
import sys
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.sweep.jobs.cases import draw
from tests.sweep.jobs.rates import report
from tests.sweep.jobs.verdicts import judge, shrink
from tests.sweep.jobs.ways import Workspace


def main() -> int:
    """Run the requested seeds. Return 1 if a rate is beyond its limit."""
    parser = argparse.ArgumentParser(prog="python -m tests.sweep.jobs", description="Compare jobs with scikit-learn.")
    parser.add_argument("--seeds", type=int, default=500, help="the number of seeds")
    parser.add_argument("--first", type=int, default=0, help="begin with this one")
    parser.add_argument("--seed", type=int, help="run only this seed, and show its log and its details")
    parser.add_argument("--shrink", action="store_true", help="also show which settings a fault needs")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write one line of JSON for each seed")
    arguments = parser.parse_args()
    is_single = arguments.seed is not None
    seeds = [arguments.seed] if is_single else range(arguments.first, arguments.first + arguments.seeds)
    logging.basicConfig(level=logging.INFO if is_single else logging.CRITICAL, format="%(message)s")
    # The collector would otherwise spend much of the time on the objects of the imported libraries.
    gc.freeze()
    verdicts = []
    with TemporaryDirectory() as folder, ExitStack() as stack:
        workspace = Workspace(Path(folder), stack)
        file = stack.enter_context(arguments.json.open("w")) if arguments.json else None
        for seed in seeds:
            verdict = judge(draw(seed), workspace)
            verdicts.append(verdict)
            print(f"seed {seed}: {', '.join(verdict.faults) or verdict.outcome}", flush=True)
            if verdict.faults or is_single:
                print(f"    {verdict.case}")
            if is_single:
                for name, value in verdict.details.items():
                    print(f"    {name}: {value}")
            if verdict.faults and arguments.shrink:
                print(f"    the fault needs only {shrink(verdict, workspace).case.settings}")
            if file:
                print(json.dumps(asdict(verdict)), file=file, flush=True)
    return 0 if report(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())
