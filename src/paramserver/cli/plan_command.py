"""`paramserver plan`: says which mode and how many workers train a job fastest."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from paramserver.cli.output import print_json
from paramserver.cli.server_commands import AsJson, JobFile
from paramserver.wire.job.schema import Job


def plan(
    job_file: JobFile,
    workers: Annotated[
        int | None, typer.Option(help="Largest number of workers to try.", show_default="one for each core")
    ] = None,
    server: Annotated[
        str | None,
        typer.Option(
            metavar="ADDR",
            help="Train on this running server for a moment, and compare its workers with one process on this machine. "
            "This replaces the last job of the server.",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Find out which mode and how many workers train a job fastest.

    This takes about half a minute, in which nothing else should use the processor.
    """
    from paramserver.lab.planner.planning import plan as plan_job

    job = Job.from_toml(job_file)
    result = plan_job(job, workers, server=server, progress=lambda what: print(f"measuring: {what}", file=sys.stderr))
    if as_json:
        print_json(result.summary())
    else:
        print(result.as_text(str(job_file)))
