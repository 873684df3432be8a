import numpy as np

from paramserver.models.batches import Batch


def test_labels_of_minus_one_are_class_0():
    batch = Batch(np.zeros((2, 1)), np.array([-1.0, 1.0]), classes=2)
    assert batch.n == 2
    assert batch.labels.tolist() == [0, 1]
