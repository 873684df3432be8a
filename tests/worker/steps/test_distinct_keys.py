"""The distinct keys of a batch, compared with those of numpy."""

import numpy as np

from paramserver.worker.steps.online_learning import unique_keys


def test_keys_are_numbered_in_their_order() -> None:
    keys = np.random.default_rng(0).integers(-50, 50, (300, 2)) * 2**40
    found, places = unique_keys(keys)
    expected, inverse = np.unique(keys, return_inverse=True)
    assert found.tolist() == expected.tolist()
    assert places.tolist() == inverse.reshape(keys.shape).tolist()
    assert unique_keys(np.empty(0, np.int64))[0].size == 0
