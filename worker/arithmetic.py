"""Fingerprints this process's floating-point behaviour, so that the server can detect workers that would disagree.

Libraries choose their code by the processor, and each choice rounds differently. Names and versions do not show that
reliably, so every worker hashes the result of the same small computation.
"""

from __future__ import annotations

import hashlib
import platform
from functools import cache
from importlib.metadata import version

import numpy as np

from paramserver.models.arithmetic_sample import Sample, sample_inputs
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.blas_threads import blas_name, single_threaded_blas


def describe_platform(framework: Sample | None = None) -> pb.Platform:
    """Return the system, the versions and the hash of this process; `framework` is the sample of a job's framework."""
    system, versions, digest = _numpy_fingerprint()
    if framework is not None:
        versions = f"{versions}, {framework.library}"
        digest = digest + framework.values.tobytes()
    return pb.Platform(system=system, versions=versions, arithmetic=hashlib.sha256(digest).hexdigest()[:16])


@cache
def _numpy_fingerprint() -> tuple[str, str, bytes]:
    digest = hashlib.sha256()
    inputs = sample_inputs()
    # Silence floating-point warnings, which the user's program may have enabled for underflow.
    with single_threaded_blas(), np.errstate(all="ignore"):
        for dtype in ("float32", "float64"):
            x, w = (np.asarray(each, dtype) for each in inputs)
            scores = x @ w
            positive = np.exp(scores)
            for result in (scores, x.T @ scores, x @ w[:, 0], positive, np.log(positive), np.tanh(scores), x.sum(1)):
                digest.update(result.tobytes())
    system = ", ".join(filter(None, (f"{platform.system()} {platform.machine()}", blas_name())))
    versions = f"paramserver {version('paramserver')}, Python {platform.python_version()}, numpy {np.__version__}"
    return system, versions, digest.digest()
