import numpy as np
import pytest

from paramserver.worker.data.batch_order import BatchOrder, ShardBatches
from paramserver.worker.data.shuffle import EpochShuffle, count_windows
from tests.support.oracles.shard_rows import epoch_rows


@pytest.mark.parametrize("batch_size", [97, 9000])
def test_an_epoch_in_windows_has_every_row_once(batch_size):
    batches = ShardBatches(20_011, batch_size)
    order = BatchOrder(1, 2, batches, windows=5)
    rows = np.concatenate([order.rows_of(step) for step in range(2 * batches.per_epoch)])
    first, second = np.split(rows, 2)
    assert sorted(first) == sorted(second) == [*range(20_011)]
    assert (first != second).any()


def test_a_window_is_read_ahead_in_long_runs_and_resembles_the_shard():
    blocks = []
    rows = EpochShuffle(0, 0, 0, 1_024_000, 10, blocks.append).rows(0, 50_000)
    assert [block.stop - block.start for block in blocks] == [200 for _ in range(512)]
    assert {*(rows // 200)} == {block.start // 200 for block in blocks}
    np.testing.assert_allclose(np.bincount(rows // 102_400), 5000, rtol=0.06)


def test_the_order_is_that_of_the_specification():
    rows = 2000
    features = 10_000
    windows = count_windows(rows, rows * features)
    assert windows == 3
    assert EpochShuffle(5, 2, 1, rows, windows).rows(0, rows).tolist() == epoch_rows((5 << 32 | 2, 1), rows, features)
