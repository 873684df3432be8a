"""Describes a training job as Kubernetes objects.

One pod runs the server, the client and a worker, like rank 0 of `paramserver run`. Its run directory is on a volume, so
Kubernetes can replace the pod on another node. The other workers are the pods of a second Job.
"""

from __future__ import annotations

import base64
import re
from pathlib import Path
from typing import Any

from paramserver.client.local.cluster import check_counts
from paramserver.wire.errors import RequestError
from paramserver.wire.job import Job
from paramserver.wire.security import KEY_VARIABLE, key_for

PORT = 50051

#: Where pods see the files of the job, and the volume with the results.
FILES = "/job/files"
RUNS = "/job/runs"

#: Limit for the files of a job. `kubectl apply` stores a second copy of each object in an annotation, which holds up to
#: 256 KiB, and base64 adds a third to the size.
MOST_BYTES = 190_000

#: How long workers wait for a lost server. Kubernetes gives up a node after five minutes, and its volume later.
PATIENCE_S = 900

#: How many pods of a Job may fail, for each pod that runs at a time. For a Job with one pod, this is the default.
FAILURES = 6

#: The user of the image, see the Dockerfile.
_USER = 10001

#: The Pod Security Standard `restricted` allows containers with these settings.
_CONTAINER = {
    "allowPrivilegeEscalation": False,
    "readOnlyRootFilesystem": True,
    "capabilities": {"drop": ["ALL"]},
}


def manifest(job_file: Path, image: str, workers: int, name: str = "", gpus: int = 0) -> dict[str, Any]:
    """Return the objects that train a job on Kubernetes, as a `List` for `kubectl apply`.

    Args:
        job_file: the job. Pods also get the Python files beside it, and the data files there that the job names.
        image: the image, with paramserver and what the model needs.
        workers: number of workers. One of them shares a pod with the server.
        name: name of the objects; by default that of the job file.
        gpus: GPUs of each worker.

    Raises:
        RequestError: if an argument is invalid, or the files are too large.
    """
    check_counts(workers)
    job = Job.from_toml(job_file)
    if job.server.partitions > 1:
        raise RequestError(f"server.partitions is {job.server.partitions}; on Kubernetes, only 1 is supported")
    name = name or re.sub("[^a-z0-9]+", "-", job_file.stem.lower()).strip("-")
    if not re.fullmatch("[a-z]([a-z0-9-]{0,38}[a-z0-9])?", name):
        raise RequestError(
            f"the name is {name!r}; Kubernetes allows a to z, 0 to 9 and '-', with a letter at the start, and here up "
            "to 40 characters: choose one with --name"
        )
    first = {
        "command": ["paramserver", "run", f"{FILES}/{job_file.name}", f"{RUNS}/{name}"],
        "ports": [{"containerPort": PORT}],
        # The port speaks TLS, which probes for gRPC do not support.
        "readinessProbe": {"tcpSocket": {"port": PORT}, "periodSeconds": 5},
    }
    variables = {"RANK": "0", "WORLD_SIZE": str(workers), "MASTER_ADDR": name, "MASTER_PORT": str(PORT)}
    others = {
        "command": [
            *("python", "-m", "paramserver.worker", "--once", "--unrestricted", "--server", f"{name}:{PORT}"),
            *("--base", FILES, "--connect-timeout", str(PATIENCE_S)),
        ]
    }
    claim = {"runs": (RUNS, {"persistentVolumeClaim": {"claimName": name}})}
    selector = {"app.kubernetes.io/name": "paramserver", "app.kubernetes.io/instance": name}
    items = [
        _object("v1", "Secret", name, stringData={"key": key_for(f"kubernetes {name}")}),
        _object("v1", "ConfigMap", name, binaryData=_files(job, job_file)),
        _object(
            "v1",
            "PersistentVolumeClaim",
            name,
            spec={"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Gi"}}},
        ),
        # Without a cluster IP, the name resolves to the pod itself, and workers can reach all of its ports.
        _object("v1", "Service", name, spec={"clusterIP": "None", "selector": selector, "ports": [{"port": PORT}]}),
        _object(
            "batch/v1",
            "Job",
            name,
            spec={
                "backoffLimit": FAILURES,
                "template": {
                    "metadata": {"labels": selector},
                    "spec": _pod(name, image, gpus, first, variables, claim),
                },
            },
        ),
    ]
    if workers > 1:
        # Without `completions`, Kubernetes replaces failed pods until one succeeds, which means that the
        # training has ended.
        spec = {
            "parallelism": workers - 1,
            "backoffLimit": FAILURES * (workers - 1),
            "template": {"spec": _pod(name, image, gpus, others, {}, {})},
        }
        items.append(_object("batch/v1", "Job", f"{name}-workers", spec=spec))
    return {"apiVersion": "v1", "kind": "List", "items": items}


def _object(version: str, kind: str, name: str, **content: Any) -> dict[str, Any]:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **content}


def _pod(
    name: str,
    image: str,
    gpus: int,
    container: dict[str, Any],
    variables: dict[str, str],
    volumes: dict[str, tuple[str, dict[str, Any]]],
) -> dict[str, Any]:
    """Return the specification of a pod; `volumes` are added to those of every pod: mount path and source by name."""
    volumes = {"files": (FILES, {"configMap": {"name": name}}), "tmp": ("/tmp", {"emptyDir": {}}), **volumes}
    key = {"name": KEY_VARIABLE, "valueFrom": {"secretKeyRef": {"name": name, "key": "key"}}}
    return {
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": _USER,
            "fsGroup": _USER,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [
            {
                "name": "paramserver",
                "image": image,
                **container,
                "env": [key, *({"name": each, "value": value} for each, value in variables.items())],
                "resources": {"requests": {"cpu": "1"}, **({"limits": {"nvidia.com/gpu": gpus}} if gpus else {})},
                "securityContext": _CONTAINER,
                "volumeMounts": [{"name": each, "mountPath": path} for each, (path, _) in volumes.items()],
            }
        ],
        "volumes": [{"name": each, **source} for each, (_, source) in volumes.items()],
    }


def _files(job: Job, job_file: Path) -> dict[str, str]:
    """Return the files that pods get, by name, in base64."""
    folder = job_file.parent
    found = {job_file, *folder.glob("*.py")}
    named = {
        "data.source": job.data.source,
        "data.test": job.data.test,
        "data.validation": job.data.validation,
        "task.start": job.task.start,
    }
    for key, value in named.items():
        path = folder / value
        # Other names are data sets, URLs, or paths in the image.
        if not value or Path(value).is_absolute() or not path.exists():
            continue
        if path.is_dir() or path.parent != folder:
            raise RequestError(
                f"{key} is {value!r}, but pods get only files from the folder of the job file itself: move the file "
                "there, or name a URL such as s3://bucket/data, or an absolute path in the image"
            )
        found.add(path)
    sizes = {path: path.stat().st_size for path in found}
    if sum(sizes.values()) > MOST_BYTES:
        largest = max(sizes, key=lambda path: sizes[path])
        raise RequestError(
            f"the files that pods need have {sum(sizes.values())} bytes, and Kubernetes can hand on {MOST_BYTES}; the "
            f"largest is {largest.name}: put it into the image or on S3, and name that place in the job file"
        )
    return {path.name: base64.b64encode(path.read_bytes()).decode() for path in sorted(found)}
