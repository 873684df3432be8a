"""Measures what a large embedding table costs two servers: peak memory, pauses and the time to recover.

    python -m benchmarks.large_data.large_table [--table-mb 1000] [--baseline CHECKOUT] [--save FILE]

One worker trains as fast as it can, on 8,192 drawn keys per step. `shares` is the peak private memory of a server minus
that of an empty one, in shares. A share is one server's part of the table, with the optimizer's state and the index.
`next_step_s` is the time from a restart until a step has ended. The exit status is 1 if a phase fails or a target is
missed.

It needs Linux, an idle machine, and four times the table's size on the disk of TMPDIR.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.large_data.large_table.load import ROW_KINDS, Load
from benchmarks.large_data.large_table.memory_limit import CannotLimit
from benchmarks.large_data.large_table.phases import PHASES, Figures, measure
from benchmarks.large_data.large_table.servers import ROOT

#: The `load`, the `memory_limit`, and the figures of the `phases`.
Run = dict[str, Any]

MAX_SHARES = {"wide": 1.3, "narrow": 1.45}
#: The largest ratio to the baseline, by phase and figure. The baseline copies whole tables, as commit 2e74e06c does.
MAX_RATIOS = {
    ("snapshot", "longest_step_s"): 0.2,
    ("read", "longest_step_s"): 0.3,
    ("best", "longest_step_s"): 0.5,
    ("follower", "next_step_s"): 0.65,
    ("coordinator", "next_step_s"): 0.65,
    ("steps", "median_step_s"): 1.03,
}


class Target(NamedTuple):
    """A measured value and its upper limit."""

    description: str
    value: float
    limit: float


def targets(run: Run, baseline: Run | None) -> Iterator[Target]:
    """Yield the targets for which there are figures."""
    phases = run["phases"]
    if shares := {name: figures["shares"] for name, figures in phases.items() if "shares" in figures}:
        worst = max(shares, key=shares.__getitem__)
        yield Target(f"peak memory in shares ({worst})", shares[worst], MAX_SHARES[run["load"]["rows"]])
    if baseline is None:
        return
    for (phase, figure), limit in MAX_RATIOS.items():
        value = phases.get(phase, {}).get(figure)
        before = baseline["phases"].get(phase, {}).get(figure)
        if value and before:
            yield Target(f"{phase}, {figure}: {value:.4g} / {before:.4g}", value / before, limit)


def describe(figures: Figures) -> str:
    """Return the figures of a phase as one line."""
    return "  ".join(
        f"{name} {value:.4g}" if isinstance(value, float) else f"{name} {value}" for name, value in figures.items()
    )


def run_of(source: Path, options: argparse.Namespace) -> Run:
    """Measure a checkout, or read a saved run. Print its figures."""
    if source.is_file():
        run: Run = json.loads(source.read_bytes())
    else:
        load = Load(options.table_mb, options.rows, options.keys)
        phases = measure(source, load, options.phases, options.memory_limit)
        run = {"load": load._asdict(), "memory_limit": options.memory_limit, "phases": phases}
    print(f"{source}: {describe(run['load'])}  memory_limit {run['memory_limit']}")
    for name, figures in run["phases"].items():
        print(f"  {name:12}{describe(figures)}", flush=True)
    return run


def checkout_or_file(text: str) -> Path:
    """Refuse a folder without the package, since Python would silently import the installed one instead."""
    path = Path(text)
    if not path.is_file() and not (path / "src/paramserver").is_dir():
        raise argparse.ArgumentTypeError(f"{text} is neither a checkout nor a file written by --save")
    return path


def parse_options() -> argparse.Namespace:
    """Return the options of the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--tree", type=checkout_or_file, default=ROOT, help="the checkout to measure, or a file written by --save")
    add("--baseline", type=checkout_or_file, help="the checkout to compare with, or a file written by --save")
    add("--save", type=Path, metavar="FILE", help="write the figures of --tree as JSON")
    add("--table-mb", type=int, default=1000, help="the size on both servers together, with the optimizer's state")
    add("--keys", choices=["skewed", "uniform"], default="skewed", help="skewed keys follow Zipf's law")
    add("--rows", choices=ROW_KINDS, default="wide", help="64 values with adagrad (520 bytes), or 1 with ftrl (20)")
    add("--memory-limit", type=float, metavar="SHARES", help="each server's limit, on top of an empty server's")
    add("--phases", nargs="+", choices=PHASES, default=PHASES, help="the phases to run; their prerequisites also run")
    return parser.parse_args()


def main() -> None:
    """Measure, and compare with the targets."""
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        baseline = run_of(options.baseline, options) if options.baseline else None
        run = run_of(options.tree, options)
    except CannotLimit as error:
        sys.exit(str(error))
    if options.save:
        options.save.write_text(json.dumps(run, indent=2) + "\n", encoding="utf-8")
    if baseline and baseline["load"] != run["load"]:
        sys.exit(f"the baseline has another load: {describe(baseline['load'])}")
    has_failed = any("failed" in figures for figures in run["phases"].values())
    for description, value, limit in targets(run, baseline):
        print(f"{description:50}{value:6.2f}  at most {limit:<5}{'met' if value <= limit else 'MISSED'}")
        has_failed |= value > limit
    sys.exit(int(has_failed))


if __name__ == "__main__":
    main()
