"""Measures the sparse models beside other libraries: `python -m benchmarks.clicks [PART …] [--write]`.

The part `sweep` scores the defaults on many generated logs, `speed` measures the processor time for a table like
Criteo's, and `svmlight` times one pass over an svmlight file. By default, these three run. The part `real`
scores the defaults on real data. It needs `--data`, a folder with the files that `real_data.py` lists.
"""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path

from benchmarks.clicks import real, real_data, speed, svmlight, sweep
from benchmarks.page import ROOT, environment, write_between


def main() -> None:
    """Run the chosen parts and print their tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help="sweep, speed, svmlight or real")
    parser.add_argument("--data", type=Path, metavar="FOLDER", help="real: the folder with the data")
    parser.add_argument("--write", action="store_true", help="put the tables into docs/performance.md")
    parser.add_argument("--first", type=int, default=sweep.FIRST_SEED, help="sweep: the first seed")
    parser.add_argument("--logs", type=int, default=sweep.LOGS, help="sweep: the number of logs")
    parser.add_argument("--rows", type=int, default=speed.ROWS, help="speed: the number of rows")
    parser.add_argument("--repeats", type=int, default=3, help="speed, svmlight: the number of runs for each median")
    options = parser.parse_args()
    parts = {
        "sweep": partial(sweep.run, range(options.first, options.first + options.logs)),
        "speed": partial(speed.run, options.rows, options.repeats),
        "svmlight": partial(svmlight.run, repeats=options.repeats),
    }
    if options.data is not None:
        parts["real"] = partial(real.run, options.data)
        if missing := [name for name in real_data.FILES if not (options.data / name).is_file()]:
            parser.error(f"{options.data} lacks {', '.join(missing)}: see benchmarks/clicks/real_data.py")
    elif "real" in options.parts:
        parser.error("the part 'real' needs --data FOLDER: see benchmarks/clicks/real_data.py")
    for name in sorted({*options.parts} - {*parts}):
        parser.error(f"there is no part {name!r}: choose from {', '.join(parts)}")
    for name in options.parts or parts:
        where = environment()
        lines = [*parts[name](), "", where]
        print("\n".join(lines))
        # The docs only summarise the sweep.
        if options.write and name != "sweep":
            write_between(ROOT / "docs/performance.md", f"clicks-{name}", lines)


if __name__ == "__main__":
    main()
