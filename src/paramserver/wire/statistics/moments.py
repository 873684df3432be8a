"""Count, mean and squared deviations of every feature, of one shard or of several together.

This module imports neither data sources nor the network: workers compute moments, the server combines them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.wire.errors import DataError


@dataclass(frozen=True, slots=True, eq=False)
class Moments:
    """The moments of `count` rows: per feature the mean and the sum of squared deviations from it."""

    #: Number of rows. With empty cells or weights, this is instead the total weight of the rows that have a value, per
    #: feature: float64, shape (features,).
    count: int | NDArray[np.float64]
    #: float64, shape (features,).
    mean: NDArray[np.float64]
    #: float64, shape (features,), never negative.
    m2: NDArray[np.float64]

    @property
    def std(self) -> NDArray[np.float64]:
        """Return the population standard deviation of every feature."""
        return np.sqrt(self.m2 / self.count)

    @property
    def overflown(self) -> NDArray[np.int64]:
        """Return the indices of the features whose mean or deviation is not finite."""
        return np.flatnonzero(~(np.isfinite(self.mean) & np.isfinite(self.m2)))

    def to_flat(self) -> NDArray[np.float64]:
        """Return the means followed by the squared deviations: float64, shape (2 · features,)."""
        return np.concatenate([self.mean, self.m2])

    @classmethod
    def from_flat(cls, count: int, flat: NDArray[Any]) -> Moments:
        """Return the moments from the result of `to_flat`.

        Raises:
            DataError: if the array has a wrong shape, dtype or value.
        """
        values = np.asarray(flat)
        if count < 1 or values.ndim != 1 or values.size % 2 or values.dtype != np.float64:
            raise DataError(
                f"moments: found count {count} and {values.dtype} values of shape {values.shape}; "
                "a count of 1 or more and an even number of float64 values are expected"
            )
        mean, m2 = np.split(values, 2)
        if not np.isfinite(values).all() or (m2 < 0).any():
            raise DataError("moments: finite means and squared deviations of 0 or more are expected")
        return cls(count, mean, m2)


@np.errstate(over="ignore", invalid="ignore")
def combine(parts: Sequence[Moments]) -> Moments:
    """Combine the moments of disjoint parts; the result's `overflown` lists the features that overflowed float64.

    The parts, one or more, have the same features. The last bits depend on their order, so pass them in shard order.
    Source: Chan, Golub, LeVeque, "Updating formulae and a pairwise algorithm for computing sample
    variances" (1979), equation 2.1.
    """
    total = parts[0]
    for part in parts[1:]:
        count = total.count + part.count
        delta = part.mean - total.mean
        # Avoid dividing by zero for a column that has no values.
        share = part.count / (count if isinstance(count, int) else np.where(count == 0, 1, count))
        mean = total.mean + delta * share
        m2 = total.m2 + part.m2 + delta * delta * (total.count * share)
        total = Moments(count, mean, m2)
    return total
