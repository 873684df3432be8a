"""Which rows of the data belong to which shard, and to which of its batches. The module `shuffle` orders them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from fractions import Fraction
from functools import lru_cache, partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import HELD_OUT, DataSection
from paramserver.worker.data.shuffle import EpochShuffle, epoch_order

#: Reserved epoch numbers that no training run reaches, so their permutations are independent of any batch order.
_SHARDING_EPOCH = 2**64 - 1
_HOLDOUT_EPOCH = 2**64 - 2
#: Maximum number of blocks for each shard. More blocks make a shard a better sample, and fewer are faster to read.
BLOCKS_PER_SHARD = 1024


def steps_per_epoch(rows: int, batch_size: int) -> int:
    """Return the number of batches that cover these rows once; a batch size of 0 means all of them."""
    return (rows + batch_size - 1) // batch_size if batch_size else 1


class ShardBatches(NamedTuple):
    """Batches of `batch_size` rows of the shard. The last one of an epoch may be smaller."""

    #: Number of rows in the shard.
    rows: int
    batch_size: int

    @property
    def per_epoch(self) -> int:
        """The number of batches in an epoch of the shard."""
        return steps_per_epoch(self.rows, self.batch_size)

    def part(self, position: int) -> tuple[int, int]:
        """Return (start, stop) of a batch within the epoch's row order."""
        start = position * self.batch_size
        return start, min(start + self.batch_size, self.rows) if self.batch_size else self.rows


class StepBatches(NamedTuple):
    """The shard's part of batches of `batch_size` rows, which all shards share in proportion to their rows.

    All shards end their epochs with the same step. If their sizes differ by at most one row, the parts of a step have
    exactly `batch_size` rows together. The last two steps of an epoch share the remaining rows, since a step with only
    a few rows would change the parameters at random.
    """

    #: Number of rows in the shard.
    rows: int
    batch_size: int
    #: Rows of all shards.
    total: int
    shard: int
    shards: int

    @property
    def per_epoch(self) -> int:
        """The number of steps in an epoch."""
        return steps_per_epoch(self.total, self.batch_size)

    def part(self, position: int) -> tuple[int, int]:
        """Return (start, stop) of the shard's part within the epoch's row order. It has at least one row."""
        start = min(self._before(position), self.rows - 1)
        return start, max(self._before(position + 1), start + 1)

    def is_repeat(self, position: int) -> bool:
        """Return whether the shard's share of a step rounds to no row, so that `part` takes that of another step."""
        return self._before(position) == self._before(position + 1)

    def _before(self, position: int) -> int:
        """Return the number of the shard's rows in the first `position` steps of an epoch."""
        if position in (0, self.per_epoch):
            return self.rows if position else 0
        used = position * self.batch_size
        if position == self.per_epoch - 1:
            used = (used - self.batch_size + self.total + 1) // 2
        is_even = abs(self.rows * self.shards - self.total) < self.shards
        share = self.total if is_even else self.rows * self.shards
        # The shards round at different steps, so that the sum over equal shards is exact (Hermite's identity).
        return (used * share + self.shard * self.total) // (self.total * self.shards)


def batches_of(data: DataSection, shard: int, rows: int, total: int) -> ShardBatches | StepBatches:
    """Return how a shard's epoch is divided into batches; `total` is the number of rows in all shards."""
    if data.batch_of == "shard" or not data.batch_size:
        return ShardBatches(rows, data.batch_size)
    return StepBatches(rows, data.batch_size, total, shard, data.shards)


class BatchOrder:
    """The rows of every batch of one shard; `windows` and `read_ahead` as in `EpochShuffle`."""

    def __init__(
        self,
        seed: int,
        shard: int,
        batches: ShardBatches | StepBatches,
        windows: int = 1,
        read_ahead: Callable[[slice], None] | None = None,
    ) -> None:
        self._batches = batches
        #: The number of batches in an epoch.
        self.per_epoch = batches.per_epoch
        #: True if the shard certainly has a new row in every batch, even in the two short ones that end an epoch.
        self._has_no_repeats = isinstance(batches, ShardBatches) or batches.rows >= 4 * self.per_epoch
        self._shuffle_of = partial(EpochShuffle, seed, shard, rows=batches.rows, windows=windows, read_ahead=read_ahead)
        #: The order of the last epoch, which is slow to compute.
        self._shuffle = self._shuffle_of(0)

    @property
    def is_whole(self) -> bool:
        """Whether every batch is the whole shard."""
        return self.per_epoch == 1

    def epoch_of(self, batch: int) -> int:
        """Return the epoch of a batch. Both are counted from 0."""
        return batch // self.per_epoch

    def without_repeats(self, batches: range) -> list[int]:
        """Leave out the batches that repeat a row only to avoid being empty. At least one batch remains."""
        if self._has_no_repeats:
            return [*batches]
        assert isinstance(self._batches, StepBatches)
        kept = [number for number in batches if not self._batches.is_repeat(number % self.per_epoch)]
        return kept or [batches[0]]

    def rows_to_learn(self, batches: Sequence[int]) -> NDArray[np.int64]:
        """Return the shuffled rows of a result of `without_repeats`, counted from the start of the shard."""
        first, last = batches[0], batches[-1]
        if self._has_no_repeats and self.epoch_of(first) == self.epoch_of(last):
            return self._rows_of(first, last)
        return np.concatenate([self._rows_of(number, number) for number in batches])

    def rows_of(self, step: int) -> slice | NDArray[np.int64]:
        """Return the rows of a batch, counted from the start of the shard, in ascending order.

        A batch that covers the whole shard is a slice.
        """
        if self.is_whole:
            return slice(0, self._batches.rows)
        # Sort the rows, because a memory-mapped file is faster to read sequentially.
        return np.sort(self._rows_of(step, step))

    def _rows_of(self, first: int, last: int) -> NDArray[np.int64]:
        """Return the rows from the first to the last of some batches of one epoch, in the order of that epoch."""
        epoch = self.epoch_of(first)
        start, stop = self._batches.part(first % self.per_epoch)
        if last != first:
            _, stop = self._batches.part(last % self.per_epoch)
        # Use a local name, because another thread may read a different epoch.
        shuffle = self._shuffle
        if shuffle.epoch != epoch:
            shuffle = self._shuffle = self._shuffle_of(epoch)
        return shuffle.rows(start, stop)


def select_shard_rows(data: DataSection, seed: int, shard: int, rows: int) -> NDArray[np.int64]:
    """Return the numbers of a shard's rows in ascending order: a random sample of the data, or of its site's data.

    Raises:
        DataError: if the shard would be empty.
    """
    if data.contiguous_shards:
        return np.arange(*shard_range(rows, data.shards, shard, data.shard_weights))
    if not data.sites:
        return _sample(seed, shard, data.shards, rows, data.shard_weights)
    training = split_rows(data, seed, rows)["source"]
    shards = data.shards_per_site
    if len(training) < shards:
        raise DataError(
            f"this site has {len(training)} rows for training, but each of its {shards} shards needs one: set "
            f"shards={data.sites * len(training)}, which is {len(training)} for each site"
        )
    return training[_sample(seed, shard % shards, shards, len(training))]


def split_rows(data: DataSection, seed: int, rows: int) -> dict[str, NDArray[np.int64]]:
    """Divide a site's rows at random. Return the ascending rows of `source`, and of each share that is held out.

    Raises:
        DataError: if no row would be left for training.
    """
    sizes = {key: max(1, int(data.share_of(key) * rows + 0.5)) for key in HELD_OUT if data.share_of(key)}
    if not sizes:
        return {"source": np.arange(rows)}
    if sum(sizes.values()) >= rows:
        raise DataError(f"this site has {rows} rows, which are too few to hold out some as {' and '.join(sizes)} data")
    parts = np.split(epoch_order(seed, 0, _HOLDOUT_EPOCH, rows), np.cumsum([*sizes.values()]))
    return dict(zip([*sizes, "source"], map(np.sort, parts), strict=True))


def _sample(seed: int, shard: int, shards: int, rows: int, weights: Sequence[float] = ()) -> NDArray[np.int64]:
    """Return a shard's part of the rows.

    The rows are cut into blocks, which are single rows if the data are small. The blocks are permuted, and the shard
    takes its range of the rows in that order.
    """
    start, stop = shard_range(rows, shards, shard, weights)
    max_blocks = BLOCKS_PER_SHARD * shards
    length = (rows + max_blocks - 1) // max_blocks
    blocks = (rows + length - 1) // length
    first_rows = _permutation(seed, blocks) * length
    # Where each block begins and ends in the permuted rows. The last block of the data may be shorter.
    sizes = np.minimum(length, rows - first_rows)
    ends = np.cumsum(sizes)
    begins = ends - sizes
    rows_in_shard = np.clip(ends, start, stop) - np.clip(begins, start, stop)
    return np.sort(np.arange(start, stop) + np.repeat(first_rows - begins, rows_in_shard))


@lru_cache(maxsize=1)
def _permutation(seed: int, blocks: int) -> NDArray[np.int64]:
    return epoch_order(seed, 0, _SHARDING_EPOCH, blocks)


def shard_range(rows: int, shards: int, shard: int, weights: Sequence[float] = ()) -> tuple[int, int]:
    """Return (start, stop) of a shard within the permuted rows.

    Sizes differ by at most one row, or are proportional to `weights`.

    Raises:
        DataError: if a shard would be empty.
    """
    if not 0 <= shard < shards:
        raise DataError(f"shard {shard} does not exist: the job has shards 0 to {shards - 1}")
    if shards > rows:
        raise DataError(
            f"{shards} shards are more than the {rows} rows of data: every shard needs a row; set shards={rows} or less"
        )
    if not weights:
        return shard * rows // shards, (shard + 1) * rows // shards
    # Use exact fractions, so that all machines round the same way.
    shares = [Fraction(weight) for weight in weights]
    total = sum(shares)
    before = sum(shares[:shard])
    start = int(rows * before / total)
    stop = int(rows * (before + shares[shard]) / total)
    if start == stop:
        raise DataError(
            f"shard {shard} with weight {weights[shard]:g} of {float(total):g} gets none of the {rows} rows of data:"
            " every shard needs a row"
        )
    return start, stop
