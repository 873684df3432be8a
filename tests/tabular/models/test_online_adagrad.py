"""The loop of a matrix factorization, compared with AdaGrad in numpy that uses the gradients of `loss_and_grad`."""

from __future__ import annotations

import numpy as np
import pytest
from scipy.sparse import csr_array

from paramserver.models.batches import Batch, RowWeights
from paramserver.tabular.models.matrix_factorization import MatrixFactorization

RANK = 3


@pytest.mark.long
def test_every_example_is_a_step_of_adagrad() -> None:
    rng = np.random.default_rng(3)
    model = MatrixFactorization(rank=RANK, l2=0.1)
    pairs = np.column_stack([rng.integers(0, 4, 40), rng.integers(4, 8, 40)]).astype(np.int32)
    x = csr_array((np.ones(80), pairs.ravel(), np.arange(0, 81, 2)), shape=(40, 8))
    y, weights = rng.standard_normal(40), rng.random(40)
    dense = {"mean": np.array([0.3]), "deviation": np.ones(1)}
    rows = np.hstack([rng.standard_normal((8, 1 + RANK)) / 3, np.zeros((8, 2))])
    expected = rows.copy()
    for row, pair in enumerate(pairs):
        example = Batch(x[row : row + 1], y[row : row + 1], row_weights=RowWeights(weights[row : row + 1]))
        _, gradient = model.loss_and_grad(dense | {"factors": expected[None, pair, :-2]}, example)
        for key, each in zip(pair, gradient["factors"][0], strict=True):
            # The bias has an accumulator of its own, and the factors share one.
            for columns, accumulator in ((slice(1), -2), (slice(1, 1 + RANK), -1)):
                expected[key, accumulator] += np.square(each[columns]).mean()
                expected[key, columns] -= 0.2 * each[columns] / np.sqrt(1 + expected[key, accumulator])
    model.learn(dense | {"factors": rows}, {"factors": pairs}, Batch(x, y, row_weights=RowWeights(weights)), 0.2)
    np.testing.assert_allclose(rows, expected, rtol=1e-9, atol=1e-12)
