"""Local steps of a model with embedding tables. Its `learn` method takes them one example at a time.

Each shard pushes its share of a step's change, and the server adds it to θ. So a worker does the same in every mode.
It need not know that a round has closed without some shards.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver.models.array_values import checked_loss
from paramserver.models.batches import Batch
from paramserver.models.embeddings import keys_of
from paramserver.models.model import Model, Params, call
from paramserver.wire.errors import ModelError
from paramserver.wire.tensors import kernels
from paramserver.wire.tensors.embeddings import GOLDEN_GAMMA, Keys, Table
from paramserver.worker.data.job_data import JobData


class IndexedBatch(NamedTuple):
    """Examples that a model learns from one by one between two exchanges, and the embedding rows that they need."""

    batch: Batch
    #: For each table, the keys of the rows that the examples need, sorted and without duplicates.
    keys: dict[str, Keys]
    #: For each table, the index in `keys` of each key that the model returned.
    places: dict[str, NDArray[np.int32]]


class OnlineLearning:
    """Takes the steps of one job. For each step, the worker calls `keys`, pulls these rows, and calls `learn`."""

    def __init__(self, model: Model, tables: dict[str, Table], data: JobData) -> None:
        self._model = model
        self._tables = tables
        self._data = data
        #: For each shard, the step and examples from the last call of `keys`.
        self._indexed: dict[int, tuple[int, IndexedBatch]] = {}
        #: For each shard, the next step and its prefetched examples.
        self._prefetched: dict[int, tuple[int, Future[IndexedBatch | None]]] = {}
        self._reader = ThreadPoolExecutor(1, "read-ahead")

    def batch(self, shard: int, step: int) -> Batch:
        """Return the examples of all local steps of (shard, step)."""
        shard_data = self._data.shard(shard)
        numbers = self._data.local_batches(shard, step)
        batch = shard_data.batch_of(shard_data.order.rows_to_learn(numbers), step)
        return replace(batch, epoch=shard_data.order.epoch_of(numbers[0]), shards=self._divisor(shard_data.rows))

    def _divisor(self, rows: int) -> float:
        """Return `Batch.shards` for a shard with this many rows. Shards count in proportion to their examples."""
        job = self._data.job
        if job.data.batch_of == "shard" and job.data.batch_size:
            return job.data.shards
        return self._data.stats.rows / rows

    def keys(self, shard: int, step: int) -> dict[str, Keys]:
        """Return the distinct keys of the rows that (shard, step) needs, by table."""
        ahead = self._prefetched.pop(shard, None)
        indexed = ahead[1].result() if ahead is not None and ahead[0] == step else None
        indexed = indexed or self._indexed_batch(shard, step)
        self._indexed[shard] = step, indexed
        return indexed.keys

    def learn(self, theta: Params, shard: int, step: int) -> tuple[float, Params, int]:
        """Return the mean loss, (old θ − new θ) / (`Batch.shards` · samples), and the number of samples.

        `theta` contains the rows of the keys that `keys` returned for this step.

        Raises:
            ModelError: with the shard and the step, if the model fails or returns something wrong.
        """
        if shard not in self._indexed:
            # Rebuild the batch: this computing process replaces one that died after `keys`.
            self.keys(shard, step)
        rate = self._data.job.train.local_learning_rate
        indexed_step, indexed = self._indexed.pop(shard)
        assert rate is not None
        assert indexed_step == step
        new = {name: values.copy() for name, values in theta.items()}
        with self._data.in_step(shard, step):
            loss = checked_loss(call(self._model, "learn", new, indexed.places, indexed.batch, rate))
        # Read the next examples while the server applies this step.
        self._prefetched[shard] = step + 1, self._reader.submit(self._read_ahead, shard, step + 1)
        # Like any gradient, the result is multiplied by the samples when it is pushed.
        samples = indexed.batch.n
        divisor = indexed.batch.shards * samples
        return loss, {name: (theta[name] - new[name]) / divisor for name in theta}, samples

    def forget(self, shard: int) -> None:
        """Free the examples of a shard."""
        self._indexed.pop(shard, None)
        self._prefetched.pop(shard, None)

    def _read_ahead(self, shard: int, step: int) -> IndexedBatch | None:
        return self._indexed_batch(shard, step) if self._data.has_read(shard) else None

    def _indexed_batch(self, shard: int, step: int) -> IndexedBatch:
        batch = self.batch(shard, step)
        keys = keys_of(self._model, self._tables, batch)
        # Deduplicate each key array only once, because tables may share one.
        by_identity = {id(each): unique_keys(each) for each in keys.values()}
        return IndexedBatch(
            batch,
            {name: by_identity[id(each)][0] for name, each in keys.items()},
            {name: by_identity[id(each)][1] for name, each in keys.items()},
        )


def unique_keys(keys: Keys) -> tuple[Keys, NDArray[np.int32]]:
    """Return the sorted unique keys, shape (n,), and the index of each key among them, in the shape of `keys`.

    This is several times as fast as `np.unique`, which sorts all keys.
    """
    if not kernels.AVAILABLE:
        raise ModelError("learning example by example needs numba, which is missing: pip install 'paramserver[sparse]'")
    bits = max(10, (keys.size + keys.size // 4).bit_length())
    slots = np.full(1 << bits, -1, np.int32)
    unique = np.empty(keys.size, np.uint64)
    places = np.empty(keys.size, np.int32)
    count = _compiled_distinct()(keys.ravel().view(np.uint64), slots, np.uint64(64 - bits), unique, places)
    distinct_keys = unique[:count].view(np.int64)
    order = np.argsort(distinct_keys)
    ranks = np.empty(count, np.int32)
    ranks[order] = np.arange(count, dtype=np.int32)
    return distinct_keys[order], ranks.take(places).reshape(keys.shape)


@lru_cache
def _compiled_distinct() -> Callable[..., Any]:
    import numba  # an extra, and slow to import

    keys = numba.types.Array(numba.uint64, 1, "C", readonly=True)
    places = numba.int32[::1]
    return kernels.compiled(_distinct, keys, places, numba.uint64, numba.uint64[::1], places)


def _distinct(keys: Any, slots: Any, shift: Any, unique: Any, places: Any) -> int:
    """Number the unique keys in the order of their first occurrence, and return how many there are."""
    count = 0
    mask = slots.size - 1
    for i in range(keys.size):
        slot = np.int64((keys[i] * GOLDEN_GAMMA) >> shift)
        while slots[slot] >= 0 and unique[slots[slot]] != keys[i]:
            slot = (slot + 1) & mask
        if slots[slot] < 0:
            slots[slot] = count
            unique[count] = keys[i]
            count += 1
        places[i] = slots[slot]
    return count
