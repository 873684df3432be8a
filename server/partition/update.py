"""One update of θ: sum the gradients, clip the result and run the optimizer, block by block in cache.

Every operation is elementwise or sums in a fixed order, so results depend on neither block size nor threads.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import TypeVar

import numpy as np

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.aggregation import aggregate
from paramserver.server.partition.norms import clip_factor, needs_norm, squared_norm
from paramserver.server.partition.optimizers import StepInfo, fused, lbfgs, make_optimizer, slice_state
from paramserver.server.partition.optimizers.custom import custom_optimizer
from paramserver.server.partition.optimizers.groups import GroupRange, group_ranges_by_block
from paramserver.server.partition.optimizers.optimizer import Part, State, drop_subnormal
from paramserver.server.partition.optimizers.rounds import (
    begin_without_gradient,
    in_rounds,
    staleness_factor,
    total_with,
)
from paramserver.server.partition.optimizers.schedule import learning_rate
from paramserver.server.partition.optimizers.skips import SKIPPED, SkipRanges, without_skipped
from paramserver.server.partition.round_sum import GradientBlocks, Terms
from paramserver.snapshots.parameters import ROUND_ARRAYS, Skips
from paramserver.system.cores import usable_cores
from paramserver.wire.job.methods import Methods
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.job.rounds import adds_pushes, parts_per_step, step_of
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Ending
from paramserver.wire.tensors import kernels
from paramserver.wire.tensors.layout import Array, Layout, is_finite

T = TypeVar("T")

#: Tensor bytes per message: enough to amortise its overhead, and below the usual limit of peers (4 MiB).
CHUNK_BYTES = 1 << 21

#: Bytes that are summed and applied while they are in cache. A power of two, so that it divides a chunk.
BLOCK_BYTES = 1 << 18

#: A thread is worth starting for this many blocks.
BLOCKS_PER_THREAD = 16

#: Up to this many blocks are checked for NaN on one thread, because waking a second thread would take longer.
MAX_BLOCKS_CHECKED_SERIALLY = 32

#: Number of steps between sweeps of the optimizer's state for subnormal numbers, which slow arithmetic down.
SWEEP_INTERVAL = 16

#: numpy releases the interpreter lock, so two threads use two memory channels. Further threads rarely help.
MAX_THREADS = min(4, usable_cores())

#: Minimum size of θ for using numba. At this size, its import time pays off after 5,000 updates.
MIN_COMPILED_SIZE = 100_000

_NO_SKIPS = Skips()


class Updater:
    """Applies a job's optimizer to a flat θ in blocks of `block` elements; owns the optimizer's state."""

    def __init__(
        self,
        job: Job,
        methods: Methods,
        layout: Layout,
        block: int,
        total_steps: int,
        fuse: bool | None = None,
        has_tables: bool = False,
        round_size: int = 1,
    ) -> None:
        self._has_tables = has_tables
        self._round_size = round_size
        #: See `parts_per_step`.
        self.parts = parts_per_step(job, round_size, has_tables)
        self._job = job
        self._methods = methods
        self._layout = layout
        self._block = block
        self._total_steps = total_steps
        if fuse is None:
            fuse = kernels.AVAILABLE and layout.size >= MIN_COMPILED_SIZE
        self._fuse = fuse
        if methods.optimizer is None:
            optimizer = make_optimizer(job.optimizer, fuse)
        else:
            optimizer = custom_optimizer(methods.optimizer, job.optimizer.name)
        self._optimizer = in_rounds(optimizer, job, self.parts)
        self.state = self._optimizer.init(layout.size, layout.dtype)
        #: See `StepInfo.earlier_updates`.
        self.earlier_updates = 0
        self._is_finite = fused.finite_check(layout.dtype) if self._optimizer.is_compiled else is_finite
        starts = range(0, layout.size, block)
        #: The range of each block in the flat vector.
        self._block_ranges = [slice(start, min(start + block, layout.size)) for start in starts]
        #: For each block, the ranges of its parameter groups; empty if no group has separate settings.
        self._group_ranges = group_ranges_by_block(job, layout, self._block_ranges, fuse, self.parts)
        self._skip_ranges = SkipRanges(layout)
        self._uses_line_search = job.optimizer.uses_line_search
        self._needs_norm = needs_norm(job)
        #: Names of the averaged tensors on all servers.
        self.averaged = job.optimizer.averaged(tensor.name for tensor in layout.whole.tensors)
        #: See `Job.pushed_as_values`.
        self.pushed_as_values = job.pushed_as_values(self.averaged)
        #: The ranges that `clip_norm` and a weight scale: all tensors that are not averaged.
        self._clipped = [tensor.place for tensor in layout.tensors if tensor.name not in self.averaged]
        threads = max(1, min(MAX_THREADS, len(self._block_ranges) // BLOCKS_PER_THREAD))
        #: Has one thread fewer than there are shares, because the calling thread computes the first share.
        self._pool = ThreadPoolExecutor(threads - 1, "update") if threads > 1 else None
        # With several servers and a small θ, this server may hold no part of it.
        count = len(self._block_ranges)
        share = max(1, math.ceil(len(self._block_ranges) / threads))
        #: Block numbers of each thread.
        self.shares = [range(i, min(i + share, count)) for i in range(0, max(1, count), share)]
        block = min(block, layout.size)
        rows = self._optimizer.scratch_rows
        #: A gradient block and scratch for each thread.
        self._buffers = [(np.empty(block, layout.dtype), np.empty((rows, block), layout.dtype)) for _ in self.shares]

    def change_settings(self, job: Job) -> None:
        """Use the learning rate of `job` from the next update on. The optimizer keeps its state."""
        self._job = job
        self._group_ranges = group_ranges_by_block(job, self._layout, self._block_ranges, self._fuse, self.parts)

    def gradient(self, blocks: GradientBlocks, headers: Sequence[GradientHeader]) -> Array:
        """Combine the shards' gradients into one vector. For robust aggregation, each gradient is a term."""
        if self._job.train.is_robust:
            samples = [header.samples for header in headers]
            step = headers[0].step
            separate = [blocks[index] for index in range(len(self._block_ranges))]
            return aggregate(self._job.train, self._methods, separate, samples, self._layout, step)
        scale = mean_scale(self._job, headers, self._has_tables)
        whole = self.total(blocks, scale)
        if self._scales_averages_separately(headers):
            for tensor in self._layout.tensors:
                if tensor.name in self.averaged:
                    whole[tensor.place] *= 1.0 / (scale * sum(header.samples for header in headers))
        return whole

    def measured(self, gradient: Array, part: Part | None) -> Array:
        """Return the vector whose norm an update needs. For a part of a step, that is the total of its round."""
        return gradient if part is None else total_with(gradient, self.state, part)

    def _scales_averages_separately(self, headers: Sequence[GradientHeader]) -> bool:
        """Return whether averaged tensors need a separate scale. They are always means over samples."""
        return bool(self.averaged) and any(header.denominator is not None for header in headers)

    def total(self, blocks: GradientBlocks, scale: float = 1.0) -> Array:
        """Return `scale` times the sum of the terms as one vector."""
        whole = np.empty(self._layout.size, self._layout.dtype)
        for index, place in enumerate(self._block_ranges):
            _add_up(blocks[index], scale, whole[place])
        return whole

    def apply(
        self,
        theta: Array,
        blocks: GradientBlocks,
        version: int,
        step: int,
        headers: Sequence[GradientHeader],
        rows: Sequence[float] = (),
        gradient: Array | None = None,
        global_squared_norm: float | None = None,
        weight: float = 1.0,
        part: Part | None = None,
        skips: Skips = _NO_SKIPS,
    ) -> float | None:
        """Update `theta` in place; return the norm of the step's gradient if the job needs it.

        The shards' gradients are summed, and divided by their weights if the job reduces by mean.

        Args:
            step: number of the update in the learning-rate schedule.
            headers: one for each shard.
            rows: numbers that add up to the sum of squares of the gradients of table rows.
            gradient: the combined gradient, if it was computed before.
            global_squared_norm: the sum of squares of what is `measured` on all servers, if there are several.
            weight: multiplies the gradient of a whole step after it is clipped, except in averaged tensors.
            part: None if the update is a whole step.
            skips: with this update's pushes.
        """
        info, scale, staleness = update_scalars(
            self._job,
            self._total_steps,
            version,
            step,
            headers,
            self.earlier_updates,
            self._has_tables,
            self._round_size,
            part,
        )
        if self._uses_line_search:
            info = info._replace(loss=mean_loss(headers))
        gradient_norm = None
        needs_whole = (
            self._needs_norm
            or self._optimizer.needs_whole_gradient
            or self._job.train.is_robust
            or self._scales_averages_separately(headers)
            or (weight != 1.0 and bool(self.averaged))
        )
        if gradient is None and needs_whole:
            # Norms need the whole gradient before the first block is applied.
            gradient = self.gradient(blocks, headers)
        if gradient is None:
            scale *= weight
        else:
            factor = weight
            if self._needs_norm:
                if global_squared_norm is None:
                    global_squared_norm = squared_norm(self._layout, self.measured(gradient, part), rows, self.averaged)
                gradient_norm = math.sqrt(global_squared_norm) * (1.0 if part is None else part.scale)
                clip = clip_factor(gradient_norm, self._job.optimizer.clip_norm)
                if part is None:
                    factor *= clip
                else:
                    info = info._replace(part=part._replace(scale=part.scale * clip))
            if factor != 1.0:
                for place in self._clipped:
                    gradient[place] *= factor
            if self._optimizer.needs_whole_gradient:
                info = info._replace(tensors=tuple(tensor.place for tensor in self._layout.tensors))
                kept = [(each, each.copy()) for each in self._skipped_values(theta, skips)]
                self._optimizer.update(theta, gradient, self.state, info, self._buffers[0][1])
                for values, old in kept:
                    values[:] = old
                return gradient_norm
            blocks = [[gradient[place]] for place in self._block_ranges]
            scale = 1.0
        sweeps = version % (SWEEP_INTERVAL * self.parts) == 0
        self._update_blocks(theta, blocks, scale * staleness, info, sweeps, skips)
        return gradient_norm

    def _skipped_values(self, theta: Array, skips: Skips) -> list[Array]:
        """Return the views of θ and of the state that must stay as they are. For L-BFGS, as in PyTorch, None is 0."""
        if not skips.missing or self._uses_line_search:
            return []
        self._skip_ranges.set(skips)
        arrays = [theta, *(each for name, each in self.state._asdict().items() if name not in ROUND_ARRAYS)]
        pieces = [piece for piece, count in self._skip_ranges.within(slice(0, theta.size)) if count == SKIPPED]
        return [each[piece] for piece in pieces for each in arrays]

    def _update_blocks(
        self, theta: Array, blocks: GradientBlocks, scale: float, info: StepInfo, sweeps: bool, skips: Skips
    ) -> None:
        """Sum, scale and apply the gradient one block at a time. With `sweeps`, drop subnormal numbers too."""
        if has_skips := skips != _NO_SKIPS:
            self._skip_ranges.set(skips)

        def update_share(number: int) -> None:
            buffers = self._buffers[number]
            for index in self.shares[number]:
                place = self._block_ranges[index]
                block = theta[place]
                state = slice_state(self.state, place.start, place.stop)
                groups = self._group_ranges[index] if self._group_ranges else ()
                terms = blocks[index]
                if has_skips:
                    self._update_pieces(place, block, terms, scale, state, groups, info, *buffers)
                else:
                    self._update(block, terms, scale, state, groups, info, *buffers)
                if sweeps:
                    drop_subnormal(state, buffers[0])

        self.run_on_threads(update_share)

    def _update_pieces(
        self,
        place: slice,
        theta: Array,
        terms: Terms,
        scale: float,
        state: State,
        groups: Sequence[GroupRange],
        info: StepInfo,
        *buffers: Array,
    ) -> None:
        """Update a block whose tensors may have been skipped, now or earlier."""
        for piece, count in self._skip_ranges.within(place):
            own_state = slice_state(state, piece.start, piece.stop)
            if count != SKIPPED:
                own_terms, own_info = [each[piece] for each in terms], without_skipped(info, count)
                own_groups = [own for each in groups if (own := each.within(piece)).size]
                self._update(theta[piece], own_terms, scale, own_state, own_groups, own_info, *buffers)
            elif info.part is not None and info.part.is_first:
                begin_without_gradient(theta[piece], own_state)

    def _update(
        self,
        theta: Array,
        terms: Terms,
        scale: float,
        state: State,
        groups: Sequence[GroupRange],
        info: StepInfo,
        buffer: Array,
        scratch: Array,
    ) -> None:
        """Update a block, or a piece of one."""
        if not groups and self._optimizer.update_by_terms is not None:
            self._optimizer.update_by_terms(theta, terms, scale, state, info, scratch)
            return
        summed = buffer[: theta.size]
        _add_up(terms, scale, summed)
        if not groups:
            self._optimizer.update(theta, summed, state, info, scratch)
        for group in groups:
            if self.pushed_as_values and group.optimizer is None:
                if info.part is not None and info.part.is_empty:
                    continue
                _to_change(summed[group.place], theta[group.place], info.delay)
            group.update(theta, summed, state, info, scratch)

    @property
    def outcome(self) -> Ending | None:
        """Why the optimizer has finished; None if it has not. Most optimizers never finish by themselves."""
        return lbfgs.outcome(self.state) if self._uses_line_search else None

    def is_finite(self, vector: Array) -> bool:
        """Return whether a vector holds neither NaN nor infinity. A long one is checked by all threads."""
        if vector.size <= MAX_BLOCKS_CHECKED_SERIALLY * self._block:
            return self._is_finite(vector)
        parts = np.array_split(vector, len(self.shares))
        return all(self.run_on_threads(lambda number: self._is_finite(parts[number])))

    def run_on_threads(self, work: Callable[[int], T]) -> list[T]:
        """Call `work` with the number of every share, each on its own thread, and return the results."""
        if self._pool is None:
            return [work(0)]
        others = [self._pool.submit(work, n) for n in range(1, len(self.shares))]
        try:
            first = work(0)
        finally:
            # Wait even after an error, so that no thread is still writing when the caller continues.
            wait(others)
        return [first, *(other.result() for other in others)]


def update_scalars(
    job: Job,
    total_steps: int,
    version: int,
    step: int,
    headers: Sequence[GradientHeader],
    earlier_updates: int,
    has_tables: bool,
    round_size: int,
    part: Part | None,
    rule: OptimizerSection | None = None,
) -> tuple[StepInfo, float, float]:
    """Return the optimizer's step info, the `mean_scale`, and a factor for staleness.

    For a whole step, `staleness_scaling` lowers the learning rate. The last factor is 1 except for `ftrl`: its state
    assumes one learning rate for all steps, so the gradient is scaled instead. `rule` is a table's optimizer, which can
    differ from the job's.
    """
    rate = learning_rate(job.optimizer, step, total_steps)
    scale = mean_scale(job, headers, has_tables)
    delay = version - 1 - min(header.version for header in headers)
    number = earlier_updates + step_of(version, round_size)
    info = StepInfo(number, rate, delay=delay, seed=job.train.seed, earlier_updates=earlier_updates, part=part)
    # The weight of a part includes this factor.
    factor = staleness_factor(job, delay, 1) if part is None else 1.0
    if factor == 1.0 or (rule or job.optimizer).record.has_fixed_rate:
        return info, scale, factor
    return info._replace(learning_rate=rate * factor), scale, 1.0


def mean_scale(job: Job, headers: Sequence[GradientHeader], has_tables: bool) -> float:
    """Return the factor that turns a sum of gradients into their mean; 1 if the job `adds_pushes`."""
    return 1.0 if adds_pushes(job, has_tables) else 1.0 / _total_weight(headers)


def mean_loss(headers: Sequence[GradientHeader]) -> float:
    """Return the mean loss over the samples of all gradients; infinity if one is too large."""
    total = 0.0
    for header in headers:
        total += header.weight * header.loss
    return total / _total_weight(headers)


def _total_weight(headers: Sequence[GradientHeader]) -> float:
    """Return the sum of the weights; 1 if no target counts, since the gradients are then 0."""
    return math.fsum([header.weight for header in headers]) or 1.0


def _to_change(pushed: Array, stored: Array, delay: int) -> None:
    """Replace pushed values by the change that moves the stored ones towards them, by 1 / (1 + delay) of the way.

    The result lies between the two. After several pushes that began at the current θ, it is their mean, as in `sync`.
    """
    np.subtract(stored, pushed, out=pushed)
    # Multiplying by the samples and dividing again adds a rounding error, which would make a constant drift.
    pushed[np.abs(pushed) <= 2 * np.finfo(pushed.dtype).eps * np.abs(stored)] = 0
    pushed /= 1 + delay


def _add_up(terms: Terms, scale: float, out: Array) -> None:
    """Write `scale` times the sum of the terms to `out`."""
    if len(terms) == 1:
        np.multiply(terms[0], scale, out=out)
        return
    left, right = terms
    np.add(left, right, out=out)
    if scale != 1.0:
        np.multiply(out, scale, out=out)
