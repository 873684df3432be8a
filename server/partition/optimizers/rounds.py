"""Outside `sync`, every push changes θ at once, as one of the N parts of a step.

A *round* is N consecutive pushes, whichever shards they come from. N is the number of shards. On each push:

    total ← total + gradient
    θ ← step(base, a copy of the state, total / N)

`base` is θ at the beginning of the round, and `step` is the optimizer's ordinary update. Only the last push keeps the
new state. So θ is always what the step of `sync` would give if the missing gradients were zero, and the learning rate,
the momentum and the schedule mean the same in every mode. `embeddings.round_rows` does this for the rows of tables.
Pushes of unequal size count by their examples; see `_with_examples`.

Warning: a gradient is still about one step old when it arrives. A rate that is barely stable in `sync` can diverge.
"""

from __future__ import annotations

import math
from collections import namedtuple
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.optimizers.optimizer import Array, Optimizer, Part, State, StepInfo
from paramserver.snapshots.parameters import ROUND_ARRAYS, Round
from paramserver.wire.job.length import counts_updates
from paramserver.wire.job.rounds import adds_pushes, is_linear
from paramserver.wire.job.schema import Job

#: A later push can multiply the round's change of θ by about this much. With plain SGD, rounding errors grow with it.
MAX_RESCALING = 1000


def next_part(job: Job, before: Round, version: int, header: GradientHeader, weight: float, has_tables: bool) -> Part:
    """Return how the push that makes `version` counts. For `weight`, see `weighting`."""
    size = before.size
    place = (version - 1) % size
    if not place:
        before = Round(size, () if counts_updates(job) else before.examples)
    delay = version - 1 - header.version
    after = before._replace(delay=max(before.delay, delay // size))
    weight *= staleness_factor(job, delay, size)
    if adds_pushes(job, has_tables):
        scale = earlier_scale = 1.0
    elif job.train.weighted:
        # These weights include the shards' shares of the examples.
        scale = earlier_scale = 1 / size
    else:
        weight *= header.weight
        # With `updates`, any N pushes are a step, and a shard may never push again.
        after = _with_examples(after, place if counts_updates(job) else header.shard, header.weight)
        scale, earlier_scale = after.scale, before.scale
    return Part(version, after, weight, scale, earlier_scale, is_empty=not header.samples)


def _with_examples(before: Round, shard: int, count: float) -> Round:
    """Add a push to a round of a mean, which divides by the examples in a step of all shards, as in `sync`.

    Dividing by the round's own examples would give a small shard a whole step if it makes all pushes of a round.
    A shard that has not pushed yet counts as an average one.
    """
    size = before.size
    examples = [*before.examples] or [None] * size
    # A small second push must not make the shard's first one count more.
    earlier = examples[shard] if shard in before.shards else None
    examples[shard] = max(count, earlier or 0)
    shards = *before.shards, shard
    arrived = before.arrived + count
    scale = (size - examples.count(None)) / math.fsum(filter(None, examples)) / size if arrived else 1.0
    if arrived and len(shards) < size:
        scale = max(scale, 1 / arrived / (size + MAX_RESCALING))
    return before._replace(examples=tuple(examples), shards=shards, arrived=arrived, scale=scale)


def staleness_factor(job: Job, delay: int, round_size: int) -> float:
    """Return the factor of `staleness_scaling`. A gradient counts in full if it has missed less than a round.

    Source: Zhang et al., "Staleness-aware Async-SGD for Distributed Deep Learning", 2015, who divide by the delay.
    """
    return min(1.0, round_size / (1 + delay)) if job.train.staleness_scaling else 1.0


def in_rounds(optimizer: Optimizer, job: Job, parts: int) -> Optimizer:
    """Return an optimizer whose updates are the parts of a step of this one. Its state has the `ROUND_ARRAYS` too."""
    if parts == 1:
        return optimizer
    inner_state: Any = type(optimizer.init(0, job.train.dtype))
    count = len(inner_state._fields)
    # The stop rule needs the norm of the total.
    keeps_total = not is_linear(job) or job.stop.tolerance > 0
    own_fields = ROUND_ARRAYS if keeps_total else ROUND_ARRAYS[:1]
    whole_state: Any = namedtuple("state", inner_state._fields + own_fields)  # type: ignore[misc]

    def init(size: int, dtype: npt.DTypeLike) -> State:
        return whole_state(*optimizer.init(size, dtype), *(np.full(size, 0, dtype) for _ in own_fields))

    def add_to_total(
        theta: Array, term: Array, factor: float, work: Array, state: State, step: StepInfo, scratch: Array
    ) -> None:
        part = step.part
        assert part is not None
        base, total = state.round_base, state.round_total
        factor *= part.weight
        if part.is_first:
            np.copyto(base, theta)
            np.multiply(term, factor, out=total)
        else:
            total += term if factor == 1.0 else np.multiply(term, factor, out=work)
        arrays = state[:count]
        if not part.is_last:
            if optimizer.preview is not None:
                optimizer.preview(theta, base, total, part.scale, inner_state(*arrays), step)
                return
            arrays = [*map(_copied, arrays, scratch[optimizer.scratch_rows :])]
        np.multiply(total, part.scale, out=work)
        if not part.is_first:
            np.copyto(theta, base)
        optimizer.update(theta, work, inner_state(*arrays), step._replace(delay=part.round.delay), scratch)

    take_part: Callable[..., None] = add_to_total if keeps_total else _add_to_theta

    def update(theta: Array, gradient: Array, state: State, step: StepInfo, scratch: Array) -> None:
        take_part(theta, gradient, 1.0, gradient, state, step, scratch)

    def update_by_terms(
        theta: Array, terms: Sequence[Array], scale: float, state: State, step: StepInfo, scratch: Array
    ) -> None:
        (term,) = terms
        take_part(theta, term, scale, scratch[-1, : theta.size], state, step, scratch)

    return Optimizer(
        init,
        update,
        optimizer.scratch_rows + count + 1,
        update_by_terms,
        is_compiled=optimizer.is_compiled,
        needs_whole_gradient=optimizer.needs_whole_gradient,
    )


def _add_to_theta(
    theta: Array, term: Array, factor: float, work: Array, state: State, step: StepInfo, _scratch: Array
) -> None:
    """Add a push's share of a step of plain SGD to those that θ has already. That is as cheap as a whole step."""
    part = step.part
    assert part is not None
    if part.is_first:
        np.copyto(state.round_base, theta)
    elif part.scale != part.earlier_scale:
        theta -= state.round_base
        theta *= part.scale / part.earlier_scale
        theta += state.round_base
    theta -= np.multiply(term, factor * part.weight * part.scale * step.learning_rate, out=work)


def begin_without_gradient(theta: Array, state: State) -> None:
    """Begin the round of tensors that its first push has skipped, so that a later push can add to it."""
    np.copyto(state.round_base, theta)
    if hasattr(state, "round_total"):
        state.round_total[:] = 0


def total_with(gradient: Array, state: State, part: Part) -> Array:
    """Return the total that the round will have with this gradient, as a new vector."""
    total = gradient * part.weight
    if not part.is_first:
        total += state.round_total
    return total


def _copied(array: Array, buffer: Array) -> Array:
    """Return a copy of an array, in the buffer if it fits. A user's optimizer gets more than a block."""
    if array.size > buffer.size:
        return array.copy()
    np.copyto(buffer[: array.size], array)
    return buffer[: array.size]
