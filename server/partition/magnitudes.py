"""Samples how large a program's gradients and θ are, from which the engine tells whether training diverges.

A *magnitude* is the largest absolute value. Unlike a norm, it cannot overflow, and each server can measure its own part
without asking the others.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.server.engine import events as ev
from paramserver.server.engine.health.divergence import RISE_FACTOR
from paramserver.server.partition.store import Store
from paramserver.wire.tensors.layout import magnitude

#: The number of updates between samples is multiplied by this while the gradients do not rise.
BACKOFF_FACTOR = 4
#: The largest number of updates between samples.
MAX_INTERVAL = 64
#: From this many values on, a sample costs almost half an update, so the interval may grow once more.
LARGE_SIZE = 500_000


class MagnitudeSampler:
    """Samples the updates of one partition: often at first and while the gradients rise, and otherwise rarely."""

    def __init__(self, partition: int) -> None:
        self._partition = partition
        self._next_version = 0
        self._interval = 1
        self._sampled_step = 0
        #: The magnitude of the gradients at their last rise.
        self._peak = 0.0

    def sample(self, store: Store, update: ev.Apply, total_steps: int) -> ev.Sampled | None:
        """Measure an update before it is applied; return None if no sample is due."""
        # A sample of the very last step would reach the engine after the job has ended.
        is_near_end = self._sampled_step < update.step == total_steps - 1
        if update.version < self._next_version and not is_near_end:
            return None
        gradient, theta = _measure(store, update.gradients)
        if gradient > RISE_FACTOR * self._peak:
            self._peak = gradient
            self._interval = 1
        else:
            longest = MAX_INTERVAL * (BACKOFF_FACTOR if store.theta.size >= LARGE_SIZE else 1)
            self._interval = min(BACKOFF_FACTOR * self._interval, longest)
        self._next_version = update.version + self._interval
        self._sampled_step = update.step
        return ev.Sampled(self._partition, update.version, gradient, theta)


def _measure(store: Store, headers: Sequence[ev.GradientHeader]) -> tuple[float, float]:
    """Return the magnitudes of the mean gradients and of θ. Only those rows of tables count that have a gradient."""
    gradient = 0.0
    theta = magnitude(store.cut(store.theta))
    for header in headers:
        if samples := sum(each.samples for each in header.shard_headers):
            parts = store.incoming.held[header.node].blocks
            if parts and (values := store.updater.pushed_as_values):
                # These are not gradients, and a counter among them grows without limit.
                whole = np.concatenate(parts)
                parts = [whole[tensor.place] for tensor in store.layout.tensors if tensor.name not in values]
            gradient = max(gradient, magnitude(parts) / samples)
    if store.tables is not None:
        for header in ev.shard_headers(headers):
            for rows, gradients in store.tables.held_rows(header.shard):
                gradient = max(gradient, magnitude([gradients]) / max(header.samples, 1))
                theta = max(theta, magnitude([rows]))
    return gradient, theta
