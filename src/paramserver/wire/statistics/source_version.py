"""The version of the training data that workers compare: a digest of files, or a sketch of some rows.

A sketch is a few weighted sums of the values. Unlike digests, sketches can be compared with a tolerance, which is
needed because a function may compute values whose last bits depend on the CPU.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

#: Sums that differ by more than this come from different values. Reordering the rows typically changes them by 0.1.
TOLERANCE = 1e-3
#: The number of sums for each part of the rows, such as the labels.
SUMS_PER_PART = 8
#: The advice for workers whose data differ on purpose.
OWN_DATA_ADVICE = "If each worker has its own data, start them with --site, and set data.sites to their number"
#: Explains why sketches differ, and how to fix it.
ROW_MISMATCH_ADVICE = (
    "The source must give the same rows in the same order in every process, or some rows would count twice and others "
    "never. Use a seed wherever it shuffles, splits or draws rows, sort the results of queries and lists of files, or "
    f"save the rows to a file. {OWN_DATA_ADVICE}"
)
_PREFIX = "sketch "


def sums_of(values: NDArray[Any]) -> NDArray[np.float64]:
    """Return sums that depend on the values and on their order, shape (SUMS_PER_PART,)."""
    flat = np.nan_to_num(values.astype(np.float64).ravel(), nan=-0.7, posinf=1e30, neginf=-1e30)
    # Tiny values are scaled up, and arcsinh keeps a column of large values from hiding the others.
    flat = np.arcsinh(flat / (min(1.0, np.abs(flat).max(initial=0)) or 1.0))
    weights = (np.random.Philox(key=0).random_raw(len(flat)) >> np.uint64(11)) / 2.0**52 - 1
    sums = np.bincount(np.arange(len(flat)) % SUMS_PER_PART, flat * weights, SUMS_PER_PART)
    return np.asarray(sums / math.sqrt(max(1, len(flat) / SUMS_PER_PART)), np.float64)


def sketch(rows: int, parts: Sequence[NDArray[np.float64]]) -> str:
    """Return a version made of the number of rows and the `sums_of` each part. A sum that is NaN matches any other."""
    return f"{_PREFIX}{rows} " + " ".join(f"{each:.6f}" for each in np.concatenate(parts))


def is_sketch(version: str) -> bool:
    """Return whether a version is a sketch of rows, rather than a digest of files."""
    return version.startswith(_PREFIX)


def versions_differ(one: str, other: str) -> bool:
    """Return whether two versions belong to different data. An empty version is unknown, and matches any other."""
    if not (is_sketch(one) and is_sketch(other)):
        return bool(one and other) and one != other
    try:
        pairs = zip(one.split()[1:], other.split()[1:], strict=True)
        return any(abs(float(a) - float(b)) > TOLERANCE for a, b in pairs)
    except ValueError:
        return True
