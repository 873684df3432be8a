"""The batches of an iterable that every process reads in full, such as a list or a stream."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from paramserver.torch.loop.data.batch import DivisibleBatch
from paramserver.torch.loop.seeds import seed_all, seed_of

#: Returns the parts that this process expects to compute in the batch with an index.
Expected = Callable[[int], Sequence[int]]


class Source(Iterator[DivisibleBatch]):
    """Draws one batch at a time. Random numbers for a batch depend only on `seed` and its index.

    Args:
        convert: makes a batch of an index and an item.
    """

    def __init__(self, items: Iterable[Any], convert: Callable[[int, Any], DivisibleBatch], seed: int) -> None:
        self._items: Iterator[tuple[int, Any]]
        self._items = enumerate(items) if isinstance(items, range) else _enumerate_with_seeds(items, seed)
        self._convert = convert
        self._expected_parts: list[int] = []
        #: The number of batches; None if it is unknown.
        self.length: int | None = None
        with suppress(TypeError, NotImplementedError):
            self.length = len(items)  # type: ignore[arg-type]

    def __next__(self) -> DivisibleBatch:
        return self._convert(*next(self._items))

    def skip(self, count: int) -> DivisibleBatch | None:
        """Skip `count` batches, and return the next; None if there is none."""
        return next((self._convert(*each) for each in islice(self._items, count, None)), None)

    def fingerprint(self, first: DivisibleBatch) -> dict[str, Any]:
        """Return what must be equal in all processes, by the names that an error would use. None means unknown."""
        return {"number of batches": self.length or "unknown", "first batch": first.digest()}

    def expect(self, parts: Collection[int]) -> None:
        """Expect this process to compute these parts of all following batches."""
        if parts and (expected := sorted(parts)) != self._expected_parts:
            self._expected_parts = expected
            self.prefetch(lambda _index: expected)

    def prefetch(self, expected: Expected) -> None:
        """Load parts of the following batches in the background, if that is possible."""

    def close(self) -> None:
        """End the processes that load data."""
        self._items = iter(())


def _enumerate_with_seeds(items: Iterable[Any], seed: int) -> Iterator[tuple[int, Any]]:
    seed_all(seed)
    for index, item in enumerate(items):
        yield index, item
        seed_all(seed_of(seed, index))
