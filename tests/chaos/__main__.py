"""The first part of `make chaos`: kills random processes during a training, and checks that the result is the same."""

from __future__ import annotations

import sys
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Annotated

import typer

from paramserver.training.directory.files import RUNS_FOLDER, new_run
from paramserver.training.progress.stderr import progress_on_stderr
from paramserver.wire.job.schema import Job
from tests.chaos.faults import ChaosReport, run_chaos
from tests.chaos.programs import run_program_chaos


def chaos(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A job file or a program.")],
    arguments: Annotated[list[str] | None, typer.Argument(help="Those of the program, after --.")] = None,
    kills: Annotated[int, typer.Option(help="Number of processes to kill.")] = 20,
    seed: Annotated[int, typer.Option(help="Seed of the random faults.")] = 0,
    workers: Annotated[int, typer.Option(help="Number of worker processes, or of a program's ranks.")] = 3,
    run: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Directory for both runs; must be empty or new.",
            show_default="runs/<timestamp>-<model>",
        ),
    ] = None,
) -> None:
    """Kill random processes during training and check that the result is the same.

    Trains the job twice. During the second run, processes are killed or frozen.
    """
    if file.suffix == ".toml":
        found = _with_job_file(file, kills, seed, workers, run)
    else:
        run = run or RUNS_FOLDER / f"{time.strftime('%Y%m%d-%H%M%S')}-{file.stem}"
        found = run_program_chaos([str(file), *(arguments or ())], kills, seed, run, workers, _say)
    print_chaos(found)
    if not found.passed:
        raise typer.Exit(1)


def _with_job_file(file: Path, kills: int, seed: int, workers: int, run: Path | None) -> ChaosReport:
    job = Job.from_toml(file)
    with new_run(job) if run is None else nullcontext(run) as directory, progress_on_stderr() as progress:
        return run_chaos(job, kills, seed, directory, workers, progress=progress, on_event=_say)


def _say(event: str) -> None:
    print(f"chaos: {event}", file=sys.stderr)


def print_chaos(report: ChaosReport) -> None:
    """Print whether the results are the same, and which faults were injected."""
    killed = ", ".join(f"{name} {count}" for name, count in sorted(report.kills.items()))
    print(f"{'PASS' if report.passed else 'FAIL'}: {report.reason}")
    print(f"seed {report.seed}, kill -9: {killed}; frozen and woken: {report.freezes}")
    print(f"θ sha256 {report.theta_sha256}")
    print(f"undisturbed {report.undisturbed_sha256}")


if __name__ == "__main__":
    typer.run(chaos)
