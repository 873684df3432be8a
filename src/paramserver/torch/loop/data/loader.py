"""The batches of a `DataLoader`. Its `collate_fn` gets one part at a time."""

from __future__ import annotations

import copy
import logging
import operator
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import tee
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from paramserver.torch.loop.data.batch import DivisibleBatch, part_sizes, rows_of, split
from paramserver.torch.loop.data.digests import data_digest, exact
from paramserver.torch.loop.data.source import Expected, Source
from paramserver.torch.loop.seeds import seed_all, seed_of
from paramserver.torch.loop.state.variables import copied
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

#: The index of a batch, a part, and its rows.
Key = tuple[int, int, Sequence[Any]]

#: For the generator of each loader, the last seed from `source_of`, and the last one from the script.
_seeds: dict[torch.Generator, tuple[int, int]] = {}


def iterable_of(data: Any) -> Iterable[Any]:
    """Return the argument of `run.steps`, as a range if it is a number.

    Raises:
        RequestError: if it is neither.
    """
    with suppress(TypeError):
        return range(operator.index(data))
    if not (isinstance(data, Iterable) or hasattr(data, "__getitem__")):
        raise RequestError(f"got a {type(data).__name__}; a DataLoader, an iterable of batches or a number is expected")
    return data  # type: ignore[no-any-return]


def source_of(data: Any, shards: int, seed: int) -> Source:
    """Return the batches of any iterable.

    Raises:
        RequestError: if the iterable gives each process different data.
    """
    if any(isinstance(each, DistributedSampler) for each in _samplers(data)):
        raise RequestError(
            "the DataLoader has a DistributedSampler, but every process must see all the data: use shuffle=True "
            "instead, and the batch size of all processes together"
        )
    for generator in generators_of(data):
        run_seed, script_seed = _seeds.get(generator, (None, 0))
        if generator.initial_seed() != run_seed:
            script_seed = generator.initial_seed()
        _seeds[generator] = generator.manual_seed(seed_of(seed, script_seed)).initial_seed(), script_seed
    if not _collates_parts(data):
        return Source(data, lambda _, item: split(item, shards, None), seed)
    if shards > 1 and type(data.batch_sampler) is not BatchSampler:
        warn_once(
            log,
            "each part gets consecutive rows of a batch from the batch_sampler. If the position of a row matters, "
            "as with labelled rows first, pass zip(labelled_loader, other_loader) instead",
        )
    if loads_rows(data):
        return _IndexedSource(data, shards, seed)
    # Turn off persistent workers: they keep random state from the previous epoch, which a late joiner would lack.
    collate = partial(_collate_parts, data.collate_fn, data.batch_size, shards)
    stream = copy.copy(data)
    vars(stream).update(collate_fn=collate, persistent_workers=False)
    return Source(stream, lambda _, item: _batch_from_parts(*item), seed)


def loads_rows(loader: DataLoader[Any]) -> bool:
    """Return whether a process can load the rows of a part by their numbers, instead of reading the loader itself."""
    # A `worker_init_fn` may open files or change the dataset, so only the loader's own workers can load its rows.
    needs_workers = loader.num_workers and loader.worker_init_fn
    return _collates_parts(loader) and not (isinstance(loader.dataset, IterableDataset) or needs_workers)


def _samplers(data: Any) -> list[Any]:
    if not isinstance(data, DataLoader):
        return []
    return [data, data.sampler, data.batch_sampler, getattr(data.batch_sampler, "sampler", None)]


def generators_of(data: Any) -> set[torch.Generator]:
    """Return the random generators of a `DataLoader`, which `source_of` seeds."""
    return {each.generator for each in _samplers(data) if isinstance(getattr(each, "generator", None), torch.Generator)}


def _collates_parts(data: Any) -> bool:
    """Return whether a batch can be divided before it is collated. A subclass may change its batches afterwards."""
    return getattr(type(data), "__iter__", None) is DataLoader.__iter__ and data.batch_sampler is not None


def _collate_parts(collate: Any, full: int | None, shards: int, examples: list[Any]) -> tuple[list[int], list[Any]]:
    sizes = part_sizes(len(examples), full or len(examples), shards)
    return sizes, [collate(examples[rows_of(sizes, part)]) for part in range(len(sizes))]


def _batch_from_parts(sizes: list[int], parts: list[Any]) -> DivisibleBatch:
    # A copy, because the loop may change its part in place, and the part may be computed again.
    return DivisibleBatch(sizes, lambda part: copied(parts[part]), partial(data_digest, parts))


class _IndexedSource(Source):
    """A dataset with row numbers, of which a process loads only its own parts."""

    def __init__(self, loader: DataLoader[Any], shards: int, seed: int) -> None:
        super().__init__(loader.batch_sampler, self._batch, seed)
        # Copy the rows, because a sampler may reuse its list.
        self._items = ((index, [*rows]) for index, rows in self._items)
        self._loader = loader
        self._shards = shards
        self._parts = _PartDataset(loader, seed)
        #: The parts that are being prefetched, and their keys. The first key has been taken out.
        self._prefetched_parts: Any = None
        self._upcoming_keys: Iterator[Key] = iter(())
        self._next_key: Key | None = None

    def _sizes(self, rows: Sequence[Any]) -> list[int]:
        return part_sizes(len(rows), self._loader.batch_size or len(rows), self._shards)

    def _key(self, index: int, rows: Sequence[Any], part: int) -> Key:
        return index, part, rows[rows_of(self._sizes(rows), part)]

    def _batch(self, index: int, rows: Sequence[Any]) -> DivisibleBatch:
        return DivisibleBatch(self._sizes(rows), partial(self._load, index, rows), lambda: data_digest(repr(rows)))

    def _load(self, index: int, rows: Sequence[Any], part: int) -> Any:
        while (key := self._next_key) is not None and key[:2] <= (index, part):
            loaded = next(self._prefetched_parts)
            self._next_key = next(self._upcoming_keys, None)
            if key[:2] == (index, part):
                return loaded
        return self._parts[self._key(index, rows, part)]

    def fingerprint(self, first: DivisibleBatch) -> dict[str, Any]:
        """Add the first and last examples to the fingerprint. They count as unknown if they differ on every load."""

        def examples() -> str:
            samples = [first.load(0)]
            # Ignore errors: only the sampler knows which indices the dataset accepts.
            with suppress(Exception):
                dataset = self._loader.dataset
                samples += len(dataset), dataset[len(dataset) - 1]
            return data_digest(samples)

        sample = examples()
        is_repeatable = exact(sample) == exact(examples())
        return super().fingerprint(first) | {"first and last examples": sample if is_repeatable else None}

    def prefetch(self, expected: Expected) -> None:
        """Load the expected parts in worker processes, if the loader has any."""
        loader = self._loader
        if not loader.num_workers:
            return
        self.close()
        self._items, ahead = tee(self._items)
        keys, self._upcoming_keys = tee(
            self._key(index, rows, part) for index, rows in ahead for part in expected(index)
        )
        parts = DataLoader(
            self._parts,
            batch_size=None,
            sampler=keys,
            collate_fn=_unchanged,
            num_workers=loader.num_workers,
            prefetch_factor=(loader.prefetch_factor or 2) * max(1, len(expected(0))),
            pin_memory=loader.pin_memory,
            timeout=loader.timeout,
            multiprocessing_context=loader.multiprocessing_context,
            # Use a separate generator, so that the loader does not advance the global one.
            generator=torch.Generator(),
        )
        self._prefetched_parts = iter(parts)
        self._next_key = next(self._upcoming_keys, None)

    def close(self) -> None:
        """End the processes that prefetch parts."""
        if (shut_down := getattr(self._prefetched_parts, "_shutdown_workers", None)) is not None:
            shut_down()
        self._prefetched_parts = self._next_key = None


class _PartDataset:
    def __init__(self, loader: DataLoader[Any], seed: int) -> None:
        self._dataset = loader.dataset
        self._collate = loader.collate_fn
        self._seed = seed

    def __getitem__(self, key: Key) -> Any:
        index, part, rows = key
        if not rows:
            return None
        seed_all(seed_of(self._seed, index, part))
        get_items = getattr(self._dataset, "__getitems__", None)
        return self._collate(get_items(list(rows)) if get_items else [self._dataset[row] for row in rows])


def _unchanged(part: Any) -> Any:
    return part
