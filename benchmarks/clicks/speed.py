"""Measures the processor time for a table like Criteo's, with 13 counts and 26 columns of ids.

Our time is that of the client, the server and two workers together, with an empty cache, so it includes parsing. Every
program also runs on a tiny table, and that time is subtracted as its start-up.
"""

from __future__ import annotations

import ctypes
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.clicks import vowpal
from benchmarks.clicks.logs import LABEL, LogSpec, generate
from benchmarks.page import number, table

ROWS = 1_000_000
TINY_ROWS = 200
SPEC = LogSpec(seed=0, rows=ROWS, id_columns=26, count_columns=13, click_rate=0.25, signal=1.0)
_PR_SET_CHILD_SUBREAPER = 36


def write(stem: Path, rows: int) -> None:
    """Write a log as csv, as Parquet and for Vowpal Wabbit."""
    log, _ = generate(SPEC._replace(rows=rows))
    vowpal.write(log, stem.with_suffix(".vw"))
    log.to_csv(stem.with_suffix(".csv"), index=False)
    log.astype(dict.fromkeys(SPEC.hashed, "string")).to_parquet(stem.with_suffix(".parquet"), index=False)


def paramserver(use: str, suffix: str, extra: str, stem: Path) -> float:
    """Train for one epoch, and return the processor time of all processes. `extra` are further lines of the job."""
    with tempfile.TemporaryDirectory() as name:
        job = Path(name, "job.toml")
        data = f'source = "{stem.with_suffix(suffix)}"\nlabel = "{LABEL}"\nhash = {SPEC.hashed}\nmissing = "mean"'
        job.write_text(f'task.use = "{use}"\ntrain.epochs = 1\n{extra}\n[data]\n{data}\n', encoding="utf-8")
        command = [sys.executable, "-m", "paramserver.cli", "train", str(job), "--workers", "2", "--run", f"{name}/run"]
        before = _children_cpu_s()
        subprocess.run(command, env=os.environ | {"XDG_CACHE_HOME": name}, capture_output=True, check=True)
        return _children_cpu_s() - before


def _children_cpu_s() -> float:
    """Wait for all child processes, and return the processor time that they and their descendants have used."""
    with suppress(ChildProcessError):
        while True:
            os.wait()
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


PROGRAMS: dict[str, Callable[[Path], float]] = {
    "Vowpal Wabbit": lambda stem: vowpal.train(stem.with_suffix(".vw")),
    "linear, csv": partial(paramserver, "sparse_logistic_regression", ".csv", ""),
    "linear, Parquet": partial(paramserver, "sparse_logistic_regression", ".parquet", ""),
    "linear with `ftrl`, csv": partial(paramserver, "sparse_logistic_regression", ".csv", 'optimizer.name = "ftrl"'),
    "factorization machine, csv": partial(paramserver, "factorization_machine", ".csv", ""),
}


def run(rows: int, repeats: int) -> list[str]:
    """Measure, and return the lines of the table."""
    # Adopt orphaned processes, so that their time counts too.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    seconds: dict[str, list[float]] = {program: [] for program in PROGRAMS}
    with tempfile.TemporaryDirectory() as name:
        large, tiny = Path(name, "large"), Path(name, "tiny")
        write(large, rows)
        write(tiny, TINY_ROWS)
        for measure in PROGRAMS.values():
            # The first run compiles the loops.
            measure(tiny)
        for _ in range(repeats):
            for program, measure in PROGRAMS.items():
                total_s, start_up_s = measure(large), measure(tiny)
                seconds[program].append(total_s - start_up_s)
                print(f"{program}: {total_s:.2f} s, of which start-up {start_up_s:.2f} s", file=sys.stderr, flush=True)
    peer_s = median(seconds["Vowpal Wabbit"])
    body = [
        [
            program,
            f"{number(median(each))} ({number(min(each))} to {number(max(each))})",
            f"{median(each) / peer_s:.2f}",
        ]
        for program, each in seconds.items()
    ]
    return table([f"{rows:,} rows", "processor time, s", "ratio"], body)
