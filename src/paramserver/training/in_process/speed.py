"""How long a step takes with any number of workers, given some measurements.

This module imports no processes and no clock.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import accumulate, pairwise
from statistics import linear_regression

from paramserver.wire.tensors.layout import GRID
from paramserver.wire.tensors.sum_tree import sum_tree

#: Assumed seconds to start worker processes, and for the exchange in each step, until they are measured.
START_S, EXCHANGE_S = 1.5, 0.003
#: The speed of a core while other cores compute too, relative to its speed alone.
SPEED_UP = 0.85


@dataclass(frozen=True, slots=True)
class Network:
    """The network between machines that have one worker each. The first machine also runs the server."""

    #: Bytes per second of each machine's link, in each direction.
    bandwidth: float = math.inf
    #: One-way latency between two machines, in seconds.
    latency_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Traffic:
    """What the workers of a job send and receive."""

    parameters: int = 0
    #: Bytes of the parameters and of a gradient, as they are sent.
    pull_bytes: float = 0.0
    push_bytes: float = 0.0
    #: Whether a worker adds its gradients before it sends them.
    sums: bool = True
    #: Whether workers wait for each other. Otherwise, some send gradients while others receive parameters.
    waits: bool = True

    def sequential_bytes(self, shards: int, machines: int, processes: int = 1, servers: int = 1) -> float:
        """Return the bytes that the busiest link carries in a step, without those that overlap in both directions."""
        each, more = divmod(shards, machines)
        counts = [each + (machine < more) for machine in range(machines)]
        pushes = counts
        if self.sums:
            ranges = pairwise(accumulate(counts, initial=0))
            pushes = [len(sum_tree(shards).cover(range(first, end))) for first, end in ranges]
        pulled = self.pull_bytes * (1 if self.waits else math.ceil(counts[0] / processes))
        # A server exchanges its share with the workers of the other machines.
        others = (machines - 1) * self.largest_share(servers)
        if servers > 1:
            # Every link also carries a worker's traffic, in the opposite direction to its server's.
            return others * (pulled + self.push_bytes * max(pushes))
        pushed = self.push_bytes * sum(pushes) / machines
        return others * (pulled + pushed if self.waits else max(pulled, pushed))

    def largest_share(self, servers: int) -> float:
        """Estimate the share of the parameters that the busiest server holds. Tensors are cut only at `GRID`."""
        parameters = max(1, self.parameters)
        return min(1.0, math.ceil(parameters / GRID / servers) * GRID / parameters)


@dataclass(frozen=True, slots=True)
class Speed:
    """How fast a job trains, as measured on this machine."""

    #: Seconds of a step in one process, which computes the gradients of all shards.
    alone_s: float
    shards: int
    cores: int
    #: Seconds of a step that are not spent on gradients, by number of worker processes.
    exchange_s: Mapping[int, float] = field(default_factory=lambda: {1: EXCHANGE_S})
    #: Seconds to start and stop the worker processes, by their number. For 0 workers, the seconds to read the data.
    start_s: Mapping[int, float] = field(default_factory=lambda: {0: 0.0, 1: START_S})
    #: Part of `alone_s` that does not depend on the batch size.
    fixed_s: float = 0.0
    traffic: Traffic = field(default_factory=Traffic)
    #: If given, each worker has a machine of its own, as fast as this one. Otherwise, all of them share this one.
    network: Network | None = None
    #: Number of computing processes of each worker.
    processes: int = 1
    #: Whether every machine of the network runs a server.
    server_per_machine: bool = False

    def servers(self, workers: int) -> int:
        """Return the number of servers for this many workers."""
        return max(1, workers) if self.server_per_machine else 1

    def gradients_s(self, workers: int) -> float:
        """Return the seconds until the last worker has computed its gradients; 0 workers: one process."""
        if not workers:
            return self.alone_s
        count = workers * self.processes
        job = self.with_shards(count)
        cores, together = (self.cores, min(count, self.cores)) if self.network is None else (count, self.processes)
        return job.alone_s * busiest_share(job.shards, count, cores) / (SPEED_UP if together > 1 else 1)

    def transfer_s(self, workers: int) -> float:
        """Return the network time of a step, in seconds."""
        if self.network is None or workers < 2:
            return 0.0
        shards, servers = max(self.shards, workers * self.processes), self.servers(workers)
        size = self.traffic.sequential_bytes(shards, workers, self.processes, servers)
        # Further servers need a round trip to the coordinator.
        return (2 if servers == 1 else 4) * self.network.latency_s + size / self.network.bandwidth

    def step_s(self, workers: int) -> float:
        """Return the seconds per step. 0 workers means one process, without messages."""
        if not workers:
            return self.alone_s
        return max(0.0, self.gradients_s(workers) + between(self.exchange_s, workers)) + self.transfer_s(workers)

    def starts_s(self, workers: int) -> float:
        """Return the seconds before the first step and after the last one."""
        # On machines of their own, workers start at the same time.
        return between(self.start_s, workers if self.network is None else min(workers, 1))

    def with_measured(self, steps_s: Mapping[int, float]) -> Speed:
        """Return the speed fitted to `steps_s`, the seconds per step measured on this machine, by number of workers."""
        here = replace(self, network=None)
        exchange_s = {workers: step_s - here.gradients_s(workers) for workers, step_s in steps_s.items()}
        return replace(self, exchange_s=exchange_s)

    def with_gradients(self, alone_s: float) -> Speed:
        """Return the speed of the same job with another batch size, at which a step takes `alone_s` in one process."""
        # A negative exchange time means that workers compute faster than expected, so it scales with the batch.
        factor = alone_s / self.alone_s
        exchange_s = {workers: each if each > 0 else each * factor for workers, each in self.exchange_s.items()}
        return replace(self, alone_s=alone_s, exchange_s=exchange_s)

    def with_shards(self, least: int) -> Speed:
        """Return the speed of the same job with the same batch, divided into at least this number of shards."""
        if least <= self.shards:
            return self
        more_s = self.fixed_s * (least / self.shards - 1)
        return replace(self, shards=least, alone_s=self.alone_s + more_s, fixed_s=self.fixed_s + more_s)


def busiest_share(shards: int, workers: int, cores: int) -> float:
    """Return the time until all gradients of a step are computed, relative to the time that one core needs for them.

    Workers that have more shards than others finish last. If there are more workers than cores, they share the cores.
    """
    each, more = divmod(shards, workers)
    # First, all workers compute. Then only the workers with an extra shard continue.
    return (each * max(1.0, workers / cores) + (max(1.0, more / cores) if more else 0.0)) / shards


def between(known: Mapping[int, float], workers: int) -> float:
    """Interpolate the value for a number of workers linearly, or extrapolate it from the last two known values."""
    counts = sorted(known)
    if len(counts) == 1 or workers <= counts[0]:
        return known[counts[0]]
    low = max(each for each in counts[:-1] if each < workers)
    high = counts[counts.index(low) + 1]
    slope = (known[high] - known[low]) / (high - low)
    # More workers never take less time than fewer, except by chance.
    return known[low] + slope * (workers - low) if workers <= high else known[high] + max(0.0, slope) * (workers - high)


def fixed_part(batches_s: Mapping[float, float]) -> float:
    """Return the seconds of a step that do not depend on the batch size, given step times by relative batch size.

    This is the intercept of the least-squares line, but at least 0 and at most the shortest step.
    """
    if len(batches_s) < 2:
        return 0.0
    line = linear_regression([*batches_s], [*batches_s.values()])
    return min(max(0.0, line.intercept), *batches_s.values())
