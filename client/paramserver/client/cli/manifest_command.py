"""The command `manifest`: describes a training for Kubernetes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from paramserver.wire.security import ensure_key


def manifest(
    job_file: Annotated[Path, typer.Argument(metavar="JOB.toml", help="The job file.")],
    image: Annotated[str, typer.Option(help="The image, with paramserver and what your model needs.")],
    workers: Annotated[int, typer.Option(help="Number of workers.")] = 4,
    name: Annotated[
        str, typer.Option(help="Name of the objects in Kubernetes.", show_default="that of the job file")
    ] = "",
    gpus: Annotated[int, typer.Option(min=0, help="Number of GPUs for each worker.")] = 0,
) -> None:
    """Print a job for Kubernetes, as in `paramserver manifest JOB.toml --image IMAGE | kubectl apply -f -`.

    The output contains a key, which only this job uses. Keep it secret.
    """
    from paramserver.client.clusters import kubernetes

    ensure_key()
    print(json.dumps(kubernetes.manifest(job_file, image, workers, name, gpus), indent=2))
