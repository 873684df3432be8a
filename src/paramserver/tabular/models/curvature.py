"""The two factors of a loss's highest curvature: one from the loss of a score, and one from the inputs."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

#: The highest second derivative of an example's loss with respect to its scores.
LOG_LOSS_CURVATURE = 0.25
SOFTMAX_CURVATURE = 0.5
SQUARED_CURVATURE = 2.0


def input_curvature(x: Any, weights: NDArray[Any] | None) -> float:
    """Return the largest eigenvalue of the Hessian of mean(weights · (x · w + b)²) / 2 with respect to w and b.

    Args:
        x: a few hundred rows at most, dense or csr, shape (n, features).
        weights: the weight of each row, shape (n,); None: all are 1.
    """
    # The Gram matrix of the rows has the same nonzero eigenvalues, and its size does not grow with the features.
    products = _row_products(x) + 1
    if weights is not None:
        products *= np.sqrt(np.outer(weights, weights))
    return float(np.linalg.eigvalsh(products)[-1]) / len(products)


def _row_products(x: Any) -> NDArray[np.float64]:
    if isinstance(x, np.ndarray):
        values = x.astype(np.float64)
        return np.asarray(values @ values.T)
    # Renumber the columns: with hashed keys, there are too many to transpose the matrix.
    columns, indices = np.unique(x.indices, return_inverse=True)
    compact = type(x)((x.data.astype(np.float64), indices, x.indptr), shape=(x.shape[0], max(1, len(columns))))
    return np.asarray((compact @ compact.T).toarray())
