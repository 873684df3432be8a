"""Differential privacy: the section `privacy` of a job, what it rules out, and secret random numbers.

The method is DP-SGD (Abadi et al., "Deep Learning with Differential Privacy", 2016, algorithm 1). Workers sample and
clip in `worker.steps.private`, the server adds noise in `server.partition.noise`, and `client.privacy` computes ε.
"""

from __future__ import annotations

import hmac
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from numpy.typing import NDArray
from pydantic import Field, field_validator

from paramserver.wire.job.section import Section


class PrivacySection(Section):
    """Differential privacy for each row of the training data, see docs/privacy.md."""

    #: Standard deviation of the noise, as a multiple of `clip`: the noise multiplier.
    noise: float = Field(ge=0.1, le=1000)
    # The bounds keep the noise within the range of float32.
    #: Maximum norm of the gradient of one row.
    clip: float = Field(default=1.0, ge=1e-6, le=10**6)
    #: The δ of the guarantee; must be below 1 / rows.
    delta: float = Field(default=1e-5, gt=0, lt=1)
    #: All possible labels of a classifier, since the data would reveal a rare one. Not needed for PyTorch and JAX.
    classes: list[Any] = Field(default_factory=list)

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
_ONE_SUM = "each step must add noise to the plain sum over all shards"
_READS_LOSS = "the end of training would depend on the data"

#: For each key, the only value that a private job allows, and the reason.
REQUIRED_SETTINGS: dict[str, tuple[Any, str]] = {
    "task.start": ("", "the earlier model is not covered by ε"),
    "data.standardize": (False, "it reveals exact means; scale the columns yourself, with public numbers"),
    "data.missing": ("error", "it reveals exact means or counts; fill empty cells yourself, with a public value"),
    "data.hash": ([], "the model would reveal which values occur"),
    "data.categories": ([], "the model would reveal which categories occur"),
    "data.standardize_label": (False, "the mean and the deviation of the labels are exact"),
    "data.class_weight": (None, "weights are divided by their exact sum"),
    "data.weight": ("", "weights are divided by their exact sum"),
    "train.mode": ("sync", _ONE_SUM),
    "train.backup_workers": (0, _ONE_SUM),
    "train.reduce": ("mean", "the server divides by the expected batch size"),
    "train.aggregate": ("mean", _ONE_SUM),
    "train.refuse_norm": (0, _ONE_SUM),
    "train.local_steps": (1, "local steps have no noise"),
    "train.local_update": ("gradient", "local steps have no noise"),
    "stop.target_loss": (None, _READS_LOSS),
    "stop.tolerance": (0, _READS_LOSS),
    "stop.max_seconds": (0, _READS_LOSS),
    "server.partitions": (1, "one server must add all the noise"),
    "wire.push": ("full", "after compression, one row can change the sum by more than clip"),
}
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
