"""A fixed computation, whose result shows whether two machines round alike."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray


class Sample(NamedTuple):
    """The result of a fixed computation in a framework, which shows how it rounds on this machine."""

    #: A human-readable description of the library: its name, version and device.
    library: str
    values: NDArray[Any]


def sample_inputs() -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return two matrices of shapes (64, 300) and (300, 10), which have the same bits on every machine."""
    values = np.arange(300 * 74, dtype=np.int64) ** 2 * 2654435761 % 1_000_003 / 1_000_003 - 0.5
    return values[: 300 * 64].reshape(64, 300), values[300 * 64 :].reshape(300, 10)
