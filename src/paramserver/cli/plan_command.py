"""`paramserver plan`: says which mode and how many workers train a job fastest."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Annotated

import typer

from paramserver.cli.output import print_json
from paramserver.cli.server_commands import AsJson
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job

#: Factors that convert each unit to bytes per second or to seconds.
_BANDWIDTHS = {"mbit": 125_000.0, "gbit": 125_000_000.0}
_DURATIONS = {"us": 1e-6, "ms": 1e-3, "s": 1.0}


def plan(
    job_file: Annotated[Path, typer.Argument(metavar="JOB.toml", help="The job file.")],
    workers: Annotated[
        int | None, typer.Option(help="Largest number of workers to compare.", show_default="one for each core")
    ] = None,
    network: Annotated[
        str | None,
        typer.Option(
            metavar="RATE",
            help="Plan for machines like this one, each with a worker and a link of this rate: 1Gbit, 100Mbit.",
        ),
    ] = None,
    latency: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="With --network: how long a message takes to reach another machine, such as 0.5ms.",
            show_default="0.1ms",
        ),
    ] = None,
    server: Annotated[
        str | None,
        typer.Option(
            metavar="ADDR",
            help="Train on this running server for a moment, and compare its workers with one process on this machine. "
            "This replaces the last job of the server.",
        ),
    ] = None,
    check: Annotated[
        bool, typer.Option("--check", help="Train with the two best set-ups for some seconds, to check the forecast.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Find out which mode and how many workers train a job fastest.

    This takes about half a minute, in which nothing else should use the processor.
    """
    from paramserver.lab.planner.planning import plan as plan_job
    from paramserver.training.in_process.speed import Network

    if server is not None and (workers, network, latency) != (None, None, None):
        raise RequestError(
            "--server measures the workers and the network of a server: leave out --workers, --network and --latency"
        )
    link = None
    if network is not None:
        link = Network(_in_units("network", network, _BANDWIDTHS), _in_units("latency", latency or "0.1ms", _DURATIONS))
        if check:
            raise RequestError("--check trains on this machine, so it cannot be combined with --network")
    result = plan_job(
        Job.from_toml(job_file),
        workers,
        link,
        check,
        lambda what: print(f"measuring: {what}", file=sys.stderr),
        server,
    )
    if as_json:
        print_json(result.summary())
    else:
        print(result.as_text(str(job_file)))


def _in_units(name: str, text: str, units: dict[str, float]) -> float:
    """Return the value of an option with a unit, such as `0.5ms`."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?) ?([a-z]+)", text.lower())
    if match is None or match[2] not in units or not float(match[1]):
        raise RequestError(f"--{name} is {text!r}; a number with one of the units {', '.join(units)} is expected")
    return float(match[1]) * units[match[2]]
