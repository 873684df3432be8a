"""The batches of one epoch of the user's `DataLoader`, each divided into one part for every shard."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from paramserver.torch.loop.digest import digest
from paramserver.torch.loop.seeds import seed_all, seed_of
from paramserver.wire.errors import RequestError

log = logging.getLogger(__name__)

#: The seed for loading a part, and its rows.
Key = tuple[int, Sequence[Any]]


def check_loader(loader: object) -> DataLoader[Any]:
    """Return a loader whose rows any process can load.

    Raises:
        RequestError: if it is something else.
    """
    if not isinstance(loader, DataLoader):
        raise RequestError(f"steps got a {type(loader).__name__}; a torch.utils.data.DataLoader is expected")
    if isinstance(loader.dataset, IterableDataset):
        raise RequestError(
            f"the dataset {type(loader.dataset).__name__} is a stream (an IterableDataset). After a failure, another "
            "process must be able to load the same examples by their numbers: use a Dataset with __len__ and "
            "__getitem__"
        )
    if loader.batch_sampler is None:
        raise RequestError("the DataLoader has batch_size=None, but a batch is divided by its rows: give a batch_size")
    if any(isinstance(each, DistributedSampler) for each in _samplers(loader)):
        raise RequestError(
            "the DataLoader has a DistributedSampler, but every process must see all the data: use shuffle=True "
            "instead, and the batch size of all processes together"
        )
    return loader


def _samplers(loader: DataLoader[Any]) -> list[Any]:
    return [loader.sampler, loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None)]


def part_sizes(rows: int, full: int, shards: int) -> list[int]:
    """Return the sizes of the parts of a batch, if full batches have `full` rows.

    A short batch has fewer parts rather than smaller ones. Rows stay in pairs, because batch normalisation and mixup
    need at least two.
    """
    count = max(1, min(rows // 2, shards, round(rows * shards / full)))
    pairs, more = divmod(rows // 2, count)
    sizes = [2 * (pairs + (number < more)) for number in range(count)]
    sizes[-1] += rows % 2
    return sizes


class Batches:
    """Loads any part of any batch of an epoch. Its content depends only on `seed`, not on the process that loads it.

    If the loader has `num_workers`, they prefetch the parts that this process will probably be given.
    """

    def __init__(self, loader: DataLoader[Any], shards: int, seed: int) -> None:
        self._loader, self._shards, self._seed = loader, shards, seed
        self._dataset = _Parts(loader)
        seed_all(seed)
        for sampler in _samplers(loader):
            if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
                generator.manual_seed(seed)
        assert loader.batch_sampler is not None
        self._batches = [list(rows) for rows in loader.batch_sampler]
        self._full = max(map(len, self._batches), default=0)
        #: The shards that are prefetched, the (batch, shard) pairs that are still to come, and their iterator.
        self._prefetched: frozenset[int] = frozenset()
        self._coming: deque[tuple[int, int]] = deque()
        self._iterator: Iterator[Any] | None = None

    def __len__(self) -> int:
        return len(self._batches)

    def rows(self, index: int, shard: int) -> Sequence[Any]:
        """Return the rows of a part, which may be none."""
        batch = self._batches[index]
        places = [*pairwise(accumulate(part_sizes(len(batch), self._full, self._shards), initial=0))]
        return batch[slice(*places[shard])] if shard < len(places) else []

    def _key(self, index: int, shard: int) -> Key:
        return seed_of(self._seed, index, shard), self.rows(index, shard)

    def load(self, index: int, shard: int) -> Any:
        """Return a part that has rows, as the loader's `collate_fn` makes it."""
        while self._iterator is not None and self._coming and self._coming[0] <= (index, shard):
            part = next(self._iterator)
            if self._coming.popleft() == (index, shard):
                return part
        return self._dataset[self._key(index, shard)]

    def prefetch(self, index: int, shards: Collection[int]) -> None:
        """Expect to load the parts of these shards, from a batch on."""
        loader = self._loader
        if not loader.num_workers or not shards or self._prefetched == set(shards):
            return
        self.close()
        self._prefetched = frozenset(shards)
        self._coming = deque((n, s) for n in range(index, len(self)) for s in sorted(shards) if self.rows(n, s))
        parts = DataLoader(
            self._dataset,
            batch_size=None,
            sampler=[self._key(*each) for each in self._coming],
            collate_fn=_unchanged,
            num_workers=loader.num_workers,
            prefetch_factor=(loader.prefetch_factor or 2) * len(shards),
            pin_memory=loader.pin_memory,
            timeout=loader.timeout,
            worker_init_fn=loader.worker_init_fn,
            multiprocessing_context=loader.multiprocessing_context,
            # Otherwise it would draw from the global generator.
            generator=torch.Generator(),
        )
        self._iterator = iter(parts)

    def close(self) -> None:
        """End the processes that prefetch."""
        if (shut_down := getattr(self._iterator, "_shutdown_workers", None)) is not None:
            shut_down()
        self._iterator, self._prefetched = None, frozenset()

    def fingerprint(self) -> dict[str, Any]:
        """Return what must be equal in all processes, by the names that an error would use.

        The examples are None if they differ each time they are loaded.
        """
        keys = self._key(0, 0), self._key(len(self) - 1, 0)
        first, again = (digest([self._dataset[key] for key in keys]).hex()[:12] for _ in range(2))
        return {
            "number of batches": len(self),
            "rows in a batch": self._full,
            "order of the rows": digest(repr(self._batches)).hex()[:12],
            "first and last examples": first if first == again else None,
        }


class _Parts:
    def __init__(self, loader: DataLoader[Any]) -> None:
        self._dataset, self._collate = loader.dataset, loader.collate_fn

    def __getitem__(self, key: Key) -> Any:
        seed, rows = key
        seed_all(seed)
        several = getattr(self._dataset, "__getitems__", None)
        return self._collate(several(list(rows)) if several else [self._dataset[row] for row in rows])


def _unchanged(part: Any) -> Any:
    return part
