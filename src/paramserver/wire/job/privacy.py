"""Differential privacy: the section `privacy` of a job, and secret random numbers.

The method is DP-SGD (Abadi et al., "Deep Learning with Differential Privacy", 2016, algorithm 1). Workers sample and
clip in `worker.steps.private`, the server adds noise in `server.partition.noise`, and `client.privacy` computes ε.
"""

from __future__ import annotations

import hmac
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from numpy.typing import NDArray
from pydantic import field_validator

from paramserver.wire.job.setting import ALL_METHODS, JOB, RESULT, SERVER, SettingsSection, setting


class PrivacySection(SettingsSection):
    """Differential privacy for each row of the training data, see docs/privacy.md."""

    #: Standard deviation of the noise, as a multiple of `clip`: the noise multiplier.
    noise: float = setting(..., RESULT, JOB | ALL_METHODS, SERVER, is_provisional=True, ge=0.1, le=1000)
    # The bounds keep the noise within the range of float32.
    #: Maximum norm of the gradient of one row.
    clip: float = setting(1.0, RESULT, JOB | ALL_METHODS, SERVER, is_provisional=True, ge=1e-6, le=10**6)
    #: The δ of the guarantee; must be below 1 / rows.
    delta: float = setting(1e-5, RESULT, JOB | ALL_METHODS, SERVER, is_provisional=True, gt=0, lt=1)
    #: All possible labels of a classifier, since the data would reveal a rare one. Not needed for PyTorch and JAX.
    classes: list[Any] = setting([], RESULT, JOB | ALL_METHODS, SERVER, is_provisional=True)

    @field_validator("classes", mode="before")
    @classmethod
    def _sorted_labels(cls, classes: Any) -> Any:
        if not isinstance(classes, list | tuple | range | np.ndarray):
            return classes
        labels = [each.item() if isinstance(each, np.generic) else each for each in classes]
        if not any(all(type(label) is kind for label in labels) for kind in (str, int, bool)):
            raise ValueError("all classes must be strings, or all whole numbers, or all booleans")
        return sorted({*labels})


SCORES_PRIVATE_ROWS = (
    "{key} rows from the training data cannot be combined with privacy, because their scores have no noise: give "
    "separate {key} data, which ε does not protect"
)
REPEATED_ROWS = (
    "the training data has an example more than once, through repeated indices of a Subset or overlapping parts of a "
    "ConcatDataset, but ε holds only for rows that occur once. Use each example once, and train for more epochs instead"
)


def expected_batch_size(batch_size: int, rows: int) -> int:
    """Return the mean number of rows in a step. Each row is sampled with probability (this number) / `rows`."""
    return min(batch_size or rows, rows)


def derived_key(secret: bytes, purpose: str) -> bytes:
    """Return 32 bytes that reveal nothing about the secret, or about the keys for other purposes (HMAC-SHA256)."""
    assert len(secret) == 32
    return hmac.digest(secret, purpose.encode(), "sha256")


def secret_uniform(secret: bytes, purpose: str, count: int) -> NDArray[np.float64]:
    """Return uniform numbers in (0, 1], shape (count,), that cannot be predicted without the secret (AES-256-CTR)."""
    stream = Cipher(algorithms.AES(derived_key(secret, purpose)), modes.CTR(bytes(16))).encryptor()
    words = np.frombuffer(stream.update(bytes(8 * count)), "<u8")
    return np.asarray(((words >> 11) + 1) * 2.0**-53)
