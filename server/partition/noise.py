"""The Gaussian noise of a private job."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.privacy import expected_batch_size, secret_uniform
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array


@dataclass(frozen=True)
class Noise:
    """Turns the sum of the clipped gradients of a step into a private mean gradient."""

    secret: bytes = field(repr=False)
    std: float
    #: The expected number of rows in a step. The actual number is secret.
    batch_size: int

    def noisy_mean(self, total: Array, version: int) -> Array:
        """Return (`total` + noise) / `batch_size`, with the shape and dtype of `total`, a flat vector.

        A step that is repeated after a crash gets the same noise, so it reveals nothing new. If its sum differs, it
        gets independent noise: with equal noise, the difference between the two sums would be revealed exactly.
        """
        purpose = f"noise {version} {hashlib.sha256(total.data).hexdigest()}"
        radius, angle = secret_uniform(self.secret, purpose, 2 * total.size).reshape(2, -1)
        # Box and Muller, "A Note on the Generation of Random Normal Deviates", 1958.
        normal = np.sqrt(-2 * np.log(radius)) * np.cos(2 * np.pi * angle)
        return np.asarray((total + self.std * normal) / self.batch_size, total.dtype)


def make_noise(job: Job, secret: bytes, stats: pb.DatasetStats | None) -> Noise | None:
    """Return the noise for the updates of a job; None unless it is private."""
    if job.privacy is None:
        return None
    assert stats is not None
    return Noise(secret, job.privacy.noise * job.privacy.clip, expected_batch_size(job.data.batch_size, stats.rows))
