"""Which process of a script computes which shards, and which machines add a share of the chunks."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from statistics import median, median_high

from paramserver.server.engine.leases import TIMING_WINDOW
from paramserver.server.engine.placement.allocation import Speed, fastest_counts
from paramserver.server.engine.placement.balance import MIN_GAIN, MIN_GAIN_S
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.sum_tree import SumTree, sum_tree

#: A link counts as slow below this fraction of the typical rate. Per-connection rates exaggerate the difference,
#: because a saturated link is shared by all its connections.
SLOW_LINK_RATIO = 0.25
#: A slow link counts as recovered above this fraction of the typical rate.
RECOVERED_LINK_RATIO = 0.4

#: Length of one measurement. A process must be slow for several periods before it loses shards, because a new
#: assignment restarts the workers of its data loader.
MEASUREMENT_PERIOD_S = 0.75


@dataclass(slots=True)
class Traits:
    """What a plan needs to know of a process."""

    machine: str
    #: Whether the server is on the same host.
    is_near: bool = False
    unreachable: frozenset[str] = frozenset()
    #: The shortest time for a shard in each of the last periods.
    shard_s: deque[float] = field(default_factory=lambda: deque(maxlen=TIMING_WINDOW))
    #: `Progress.bytes_per_s` in the last rounds.
    rates: deque[float] = field(default_factory=lambda: deque(maxlen=TIMING_WINDOW))
    period_ends_at: float = -math.inf

    def measure(self, shard_s: float, now: float) -> None:
        """Record the time for a shard in a round."""
        if now < self.period_ends_at:
            shard_s = min(shard_s, self.shard_s.pop())
        else:
            self.period_ends_at = now + MEASUREMENT_PERIOD_S
        self.shard_s.append(shard_s)


def shards_by_process(plan: pb.Plan) -> dict[str, list[int]]:
    """Return the shards of each process."""
    return {process.name: [*process.shards] for machine in plan.machines for process in machine.processes}


def make_plan(processes: Mapping[str, Traits], shards: int, previous: pb.Plan) -> tuple[pb.Plan, dict[str, str]]:
    """Return a plan without a number, and why reducers own no chunks. There are at most as many processes as shards."""
    tree = sum_tree(shards)
    counts = _shard_counts(processes, shards, shards_by_process(previous))
    owned = {each.processes[0].name: each.owns for each in previous.machines}
    machines: dict[str, list[str]] = {}
    # A reducer keeps its role, because it has the sums of the earlier rounds.
    for name in sorted(processes, key=lambda name: name not in owned):
        machines.setdefault(processes[name].machine, []).append(name)
    groups = {names[0]: names for names in machines.values()}
    reasons = _why_no_chunks({name: processes[name] for name in groups}, owned)
    owners = groups.keys() - reasons.keys() or {max(groups, key=lambda name: processes[name].is_near)}
    plan = pb.Plan()
    totals = {reducer: sum(counts[name] for name in names) for reducer, names in groups.items()}
    for reducer, machine_shards in _assign_subtrees(tree, range(shards), totals).items():
        machine = plan.machines.add(owns=reducer in owners)
        for name, process_shards in _assign_subtrees(
            tree, machine_shards, {name: counts[name] for name in groups[reducer]}
        ).items():
            machine.processes.add(name=name, shards=process_shards)
    return plan, {name: reason for name, reason in reasons.items() if name not in owners}


def _shard_counts(processes: Mapping[str, Traits], shards: int, previous: Mapping[str, list[int]]) -> dict[str, int]:
    """Return how many shards each process gets. Each has to follow every step anyway, so it gets at least one."""
    share, rest = divmod(shards, len(processes))
    counts = {name: share + 1 if index < rest else share for index, name in enumerate(processes)}
    if previous.keys() == processes.keys():
        counts = {name: len(previous[name]) for name in processes}
    measured_s = {
        name: min(traits.shard_s) for name, traits in processes.items() if len(traits.shard_s) == TIMING_WINDOW
    }
    if not measured_s:
        return counts
    speeds = {name: Speed(0.0, measured_s.get(name, median(measured_s.values()))) for name in processes}
    faster = fastest_counts(speeds, shards - len(processes), size=1, held=1)
    current_s, faster_s = (
        max(speeds[name].round_s(allocation[name]) for name in allocation) for allocation in (counts, faster)
    )
    return faster if current_s - faster_s >= max(MIN_GAIN * current_s, MIN_GAIN_S) else counts


def _assign_subtrees(tree: SumTree, shards: Iterable[int], counts: Mapping[str, int]) -> dict[str, list[int]]:
    """Assign shards in few subtrees, since each subtree is one vector to send."""
    free = tree.cover(shards)
    allocation = {name: list[int]() for name in counts}
    while free:
        node = max(free, key=lambda subtree: (subtree[1], -subtree[0]))
        free.remove(node)
        first, size = node
        fitting = [name for name in allocation if counts[name] - len(allocation[name]) >= size]
        if fitting:
            receiver = max(fitting, key=lambda name: counts[name] - len(allocation[name]))
            allocation[receiver] += range(first, first + size)
        else:
            free += tree.halves[node]
    return {name: sorted(assigned) for name, assigned in allocation.items()}


def _why_no_chunks(reducers: Mapping[str, Traits], owned: Mapping[str, bool]) -> dict[str, str]:
    """Return the reducers that should own nothing, with the reasons.

    Among m machines, one that owns the share f sends 1 + (m - 2) f vectors. So a slow link gets no share at all,
    and with two machines the shares do not matter.
    """
    reasons = {}
    rates = {name: traits.rates for name, traits in reducers.items() if len(traits.rates) == TIMING_WINDOW}
    typical_rate = median_high(map(min, rates.values())) if len(rates) > 2 else 0.0
    for name in reducers:
        failed = {other for other, traits in reducers.items() if name in traits.unreachable}
        # Exclude a reducer only if most others cannot reach it, or a connection fails in both directions. A single
        # one-way failure is harmless, and may be the other machine's fault.
        if 2 * len(failed) > len(reducers) - 1 or failed & reducers[name].unreachable:
            reasons[name] = "other machines cannot connect to it; allow incoming TCP connections from them"
        elif (
            max(rates.get(name, [typical_rate]))
            < (SLOW_LINK_RATIO if owned.get(name, True) else RECOVERED_LINK_RATIO) * typical_rate
        ):
            reasons[name] = "its link is slower than the others"
    return reasons
