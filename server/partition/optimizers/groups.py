"""Updates groups of tensors, or embedding tables, with settings of their own."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

from paramserver.server.partition.optimizers import make_optimizer
from paramserver.server.partition.optimizers.optimizer import Array, Optimizer, State, StepInfo, slice_state
from paramserver.server.partition.optimizers.rounds import in_rounds
from paramserver.wire.job.optimizer_section import OptimizerSection, TensorGroup
from paramserver.wire.job.parameter_checks import check_dense_groups
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors import kernels
from paramserver.wire.tensors.embeddings import PLACEHOLDER
from paramserver.wire.tensors.layout import Layout


class GroupRange(NamedTuple):
    """A part of a block whose tensors belong to the same group."""

    #: The range within the block.
    place: slice
    #: None: the tensors are averaged.
    optimizer: Optimizer | None
    #: The group's learning rate divided by the section's.
    rate: float

    @property
    def size(self) -> int:
        """The number of elements."""
        return int(self.place.stop - self.place.start)

    def within(self, piece: slice) -> GroupRange:
        """Return the part that lies in a piece of the block, relative to that piece. It may be empty."""
        start, stop = (min(max(each, piece.start), piece.stop) for each in (self.place.start, self.place.stop))
        return self._replace(place=slice(start - piece.start, stop - piece.start))

    def update(self, theta: Array, gradient: Array, state: State, info: StepInfo, scratch: Array) -> None:
        """Update this part of a block of θ in place; `gradient` may be overwritten."""
        values = theta[self.place]
        change = gradient[self.place]
        if self.optimizer is None:
            values -= change
            return
        range_state = slice_state(state, self.place.start, self.place.stop)
        info = info._replace(learning_rate=info.learning_rate * self.rate)
        self.optimizer.update(values, change, range_state, info, scratch)


def optimizer_of(
    section: OptimizerSection, group: TensorGroup | None, fuse: bool = kernels.AVAILABLE
) -> tuple[Optimizer | None, float]:
    """Return the optimizer of a group, and the ratio of its learning rate to the section's.

    The optimizer is None if the tensors are averaged. Without a group, the section's settings apply.
    """
    if group is None:
        return make_optimizer(section, fuse), 1.0
    if group.average:
        return None, 1.0
    rate = 1.0 if group.learning_rate is None else group.learning_rate / section.learning_rate
    return make_optimizer(section.of_group(group), fuse), rate


def group_ranges_by_block(
    job: Job, layout: Layout, blocks: Sequence[slice], fuse: bool, parts: int
) -> list[list[GroupRange]]:
    """Return the group ranges of each block, or [] if all tensors have the same settings."""
    section = job.optimizer
    if not section.groups:
        return []
    ranges = []
    #: By the identity of the group. A model can have hundreds of ranges, but has few groups.
    by_group: dict[int, tuple[Optimizer | None, float]] = {}
    groups = section.groups_of([tensor.name for tensor in layout.tensors if tensor.name != PLACEHOLDER])
    check_dense_groups(groups)
    for group, tensors in groupby(layout.tensors, lambda tensor: groups.get(tensor.name)):
        members = [*tensors]
        if id(group) not in by_group:
            optimizer, rate = optimizer_of(section, group, fuse)
            by_group[id(group)] = optimizer and in_rounds(optimizer, job, parts), rate
        ranges.append((members[0].place.start, members[-1].place.stop, by_group[id(group)]))
    stops = [stop for _, stop, _ in ranges]
    return [
        [
            GroupRange(slice(max(start, block.start) - block.start, min(stop, block.stop) - block.start), *settings)
            for start, stop, settings in ranges[bisect(stops, block.start) : bisect(stops, block.stop) + 1]
            if max(start, block.start) < min(stop, block.stop)
        ]
        for block in blocks
    ]
