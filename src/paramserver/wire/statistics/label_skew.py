"""Measures whether parts of the data differ in their labels, as they do if the rows are sorted."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from paramserver.v1 import paramserver_pb2 as pb

#: Parts differ if knowing a row's part removes more than this share of the uncertainty about its label.
MAX_EXPLAINED_SHARE = 0.01
#: The keys of `LabelSummary.class_rows` are below this number.
CLASS_KEYS = 4096
#: A difference counts only as far as it exceeds this multiple of what random parts would show.
_NOISE_FACTOR = 3


@np.errstate(all="ignore")
def labels_differ(parts: Sequence[pb.LabelSummary]) -> bool:
    """Return whether a model that fits the labels of one part would be noticeably worse on all of them."""
    if all(part.class_rows for part in parts) and _explained_entropy(parts) > MAX_EXPLAINED_SHARE:
        return True
    rows, means, variances = np.array([(part.rows, part.mean, part.variance) for part in parts]).T
    return bool(explained_variance(rows, means, variances) > MAX_EXPLAINED_SHARE)


@np.errstate(all="ignore")
def explained_variance(
    rows: NDArray[np.float64], means: NDArray[np.float64], variances: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Return the share of the variance that lies between the parts, which are the first axis; NaN for a constant."""
    shares = rows / rows.sum()
    # Relative to the first part, so that equal means differ by exactly 0.
    offsets = means - means[0]
    between = shares @ np.square(offsets - shares @ offsets)
    return np.asarray(between / (between + shares @ variances) - _NOISE_FACTOR * len(rows) / rows.sum())


def _explained_entropy(parts: Sequence[pb.LabelSummary]) -> float:
    """Return the mutual information of part and class, as a share of the entropy of the classes."""
    totals = np.zeros(CLASS_KEYS)
    within = 0.0
    for part in parts:
        keys = sorted(part.class_rows)
        counts = np.array([part.class_rows[key] for key in keys], np.float64)
        totals[np.array(keys) % CLASS_KEYS] += counts
        within += _total_entropy(counts)
    overall = _total_entropy(totals)
    # For random parts, twice the difference is χ²-distributed, with fewer degrees of freedom than there are counts.
    noise = _NOISE_FACTOR * len(parts) * int(np.count_nonzero(totals)) / 2
    return (overall - within - noise) / overall if overall else 0.0


def _total_entropy(counts: NDArray[np.float64]) -> float:
    counts = counts[counts > 0]
    return float(-(counts * np.log(counts / counts.sum())).sum())
