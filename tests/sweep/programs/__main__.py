"""`python -m tests.sweep.programs`: run seeds, and print a verdict for each."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.sweep.programs.cases import draw
from tests.sweep.programs.verdicts import judge, start_clusters


def main() -> int:
    """Run the requested seeds. Return 1 if any has failed."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.sweep.programs", description="Compare programs with torch.optim."
    )
    parser.add_argument("--seeds", type=int, default=500, help="the number of seeds")
    parser.add_argument("--first", type=int, default=0, help="begin with this one")
    arguments = parser.parse_args()
    counts: Counter[str] = Counter(failed=0)
    with TemporaryDirectory() as folder, start_clusters(Path(folder)) as clusters:
        for seed in range(arguments.first, arguments.first + arguments.seeds):
            print(f"seed {seed}: ", end="", flush=True)
            verdict = judge(seed, clusters)
            counts[verdict.kind] += 1
            print(f"{verdict.kind}: {verdict.detail}")
            if verdict.kind == "failed":
                print(f"    {draw(seed)}")
    print(", ".join(f"{kind}: {count}" for kind, count in counts.most_common()))
    return 1 if counts["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
