"""A step skips each tensor and table for which none of its pushes has a gradient, as PyTorch's optimizers do.

The tensor and its state stay as they are, and the step does not count in its bias correction. Outside `sync`, a tensor
takes part in a round from the first push that has it. Tensors and tables are numbered as in `Push.skipped`.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Iterator, Sequence

import numpy as np

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.optimizers.optimizer import StepInfo
from paramserver.snapshots.parameters import Skips
from paramserver.wire.tensors.layout import Layout

#: Takes the place of a tensor's count while it is skipped.
SKIPPED = -1


def with_pushes(before: Skips, headers: Sequence[GradientHeader], begins_step: bool) -> Skips:
    """Return the skips once a step has these pushes too."""
    missing = headers[0].skipped if begins_step else before.missing
    if not missing:
        return before
    return before._replace(missing=tuple(sorted({*missing}.intersection(*(each.skipped for each in headers)))))


def after_step(skips: Skips, count: int) -> Skips:
    """Count a step that is complete. `count` is the number of tensors and tables."""
    counts = [*skips.counts] or [0] * count
    for number in skips.missing:
        counts[number] += 1
    return Skips(tuple(counts))


def without_skipped(info: StepInfo, count: int) -> StepInfo:
    """Return the step of a tensor that has missed `count` steps. Its `version` stays the same."""
    return info._replace(number=info.number - count, earlier_updates=info.earlier_updates - count) if count else info


class SkipRanges:
    """Divides one server's part of θ into ranges whose tensors have missed the same number of steps."""

    def __init__(self, layout: Layout) -> None:
        self._tensor_stops = np.array([each.place.stop - layout.start for each in layout.whole.tensors], np.int64)
        self._stops: list[int] = []
        self._counts: list[int] = []

    def set(self, skips: Skips) -> None:
        """Find the ranges of the next update."""
        size = self._tensor_stops.size
        counts = np.array(skips.counts[:size] or [0] * size, np.int64)
        counts[[number for number in skips.missing if number < size]] = SKIPPED
        is_last = np.ones(size, bool)
        is_last[:-1] = counts[1:] != counts[:-1]
        self._stops, self._counts = self._tensor_stops[is_last].tolist(), counts[is_last].tolist()

    def within(self, block: slice) -> Iterator[tuple[slice, int]]:
        """Yield each range of a block, relative to its start, with its count or `SKIPPED`."""
        start = block.start
        while start < block.stop:
            index = bisect(self._stops, start)
            stop = min(self._stops[index], block.stop)
            yield slice(start - block.start, stop - block.start), self._counts[index]
            start = stop
