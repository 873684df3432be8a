"""The consistency policies: when a shard may start its next step, and which gradients count.

This module imports no grpc, no threading and no time. Its functions only decide; the engine acts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from paramserver.server.engine.barrier import Barrier
from paramserver.wire.job.methods import Consistency, Methods, policy_allows_start
from paramserver.wire.job.schema import TrainSection

#: In `async`, a shard may lead the slowest one by this share of the steps that the slowest has left.
LEAD_SHARE = 0.1


@dataclass(frozen=True, slots=True)
class Policy:
    """A consistency policy over the step counters, in which `clocks[s]` is the next step expected of shard `s`."""

    #: `may_start(shard, clocks, slowest)` decides whether a shard gets θ for its next step; `slowest` is `min(clocks)`.
    may_start: Callable[[int, Sequence[int], int], bool]
    #: Whether the gradients of all shards for one step wait at the barrier and are applied together.
    has_rounds: bool
    #: With backup workers, this many gradients close a round, and later ones are superseded. Otherwise None.
    quorum: int | None = None
    #: 1 if the job has no sites. Only complete sites count towards `quorum`.
    shards_per_site: int = 1
    #: A gradient is refused if it is more than this many versions old. None if there is no limit.
    max_delay: int | None = None
    #: Describes the rule that makes a shard wait; empty if shards wait only for their round, or never.
    bound: str = ""
    #: Whether `may_start` depends on clocks other than the shard's own and the slowest.
    compares_all: bool = False
    #: Whether workers may send sums: every round adds all its gradients, and nothing looks at a single one.
    allows_sums: bool = False
    #: Whether shards may move to faster workers, see `balance`.
    allows_moves: bool = False

    def is_too_old(self, delay: int) -> bool:
        """Return whether a gradient is refused because θ has advanced by `delay` versions since it was pulled."""
        return self.max_delay is not None and delay > self.max_delay


def make_policy(train: TrainSection, methods: Methods, shards: int, sites: int = 0, steps: int = 0) -> Policy:
    """Return the policy that a job asks for. Each shard has to take `steps` steps; 0 if there is no such number.

    sync: rounds of all shards (Valiant, "A Bridging Model for Parallel Computation", 1990). Warning: a round takes as
    long as its slowest shard. A round does not wait for backup workers (Chen et al., "Revisiting Distributed
    Synchronous SGD", 2016). Warning: timing decides which gradients count. A shard that is always late hardly ever
    counts, which biases θ if the shards differ.

    ssp: stale synchronous parallel (Ho et al., "More Effective Distributed ML via a Stale Synchronous Parallel
    Parameter Server", 2013, section 2). Warning: a worker that stays slow slows all others down to its speed.

    async: every gradient is applied when it arrives (Dean et al., "Large Scale Distributed Deep Networks", 2012,
    section 4.1), unless it is older than `max_delay` (Maranjyan, Tyurin & Richtárik, "Ringmaster ASGD", 2025,
    algorithm 4, with a threshold of max_delay + 1). Warning: a bound below a shard's usual delay excludes the shard.
    A job with `steps` has to wait for its slowest shard anyway. So the others may lead only by a share of its remaining
    steps, and the job does not end on one shard's data. With `train.weighted`, shards can also wait; see `weighting`.

    A user-defined class decides when a shard may start, see `methods.Consistency`. Otherwise it behaves like async.
    """
    # A shard that moves loses the residual of the user's compressor.
    allows_moves = methods.compressor is None
    max_delay = train.max_delay or None
    if methods.consistency is not None:
        bound = f"mode = {train.mode!r} does not let it start"
        return Policy(
            _custom_rule(methods.consistency, train),
            has_rounds=False,
            max_delay=max_delay,
            bound=bound,
            compares_all=True,
            allows_moves=allows_moves,
        )
    match train.mode:
        case "sync":
            shards_per_site = shards // (sites or shards)
            quorum = shards - shards_per_site * train.backup_workers if train.backup_workers else None
            needs_single = quorum or train.is_robust or train.refuse_norm or methods.compressor is not None
            return Policy(
                Barrier.may_start,
                has_rounds=True,
                quorum=quorum,
                shards_per_site=shards_per_site,
                allows_sums=not needs_single,
                allows_moves=not needs_single,
            )
        case "ssp":
            return Policy(
                _within(train.staleness),
                has_rounds=False,
                max_delay=max_delay,
                bound=f"staleness bound {train.staleness}",
                allows_moves=allows_moves,
            )
        case "async":
            return Policy(
                _within_share(steps, train.staleness) if steps else lambda _shard, _clocks, _slowest: True,
                has_rounds=False,
                max_delay=max_delay,
                bound="and the job must not end on its data alone" if steps else "",
                allows_moves=allows_moves,
            )


def slowest_shards(clocks: Sequence[int]) -> list[int]:
    """Return the shards that have completed the fewest steps."""
    slowest = min(clocks)
    return [shard for shard, clock in enumerate(clocks) if clock == slowest]


def why_it_waits(policy: Policy, clocks: Sequence[int], shard: int, slowest: Sequence[int]) -> str:
    """Explain in numbers why a shard may not pull yet; empty if it may. `slowest` comes from `slowest_shards`."""
    step = clocks[slowest[0]]
    if policy.may_start(shard, clocks, step):
        return ""
    if policy.has_rounds:
        return f"shard {shard} at step {clocks[shard]} waits: round {step} misses {_name_shards(slowest)}"
    return f"shard {shard} at step {clocks[shard]} waits: slowest shard {slowest[0]} is at {step}, {policy.bound}"


def _within(lead: int) -> Callable[[int, Sequence[int], int], bool]:
    """Return the rule that a shard is at most `lead` steps ahead of the slowest."""
    return lambda shard, clocks, slowest: clocks[shard] - slowest <= lead


def _within_share(steps: int, min_lead: int) -> Callable[[int, Sequence[int], int], bool]:
    """Return the rule that a shard's lead shrinks as the slowest shard approaches its last step."""
    return lambda shard, clocks, slowest: clocks[shard] - slowest <= max(min_lead, LEAD_SHARE * (steps - slowest))


def _custom_rule(policy: Consistency, train: TrainSection) -> Callable[[int, Sequence[int], int], bool]:
    def may_start(shard: int, clocks: Sequence[int], slowest: int) -> bool:
        # The slowest shard may always start, or the job would never end.
        return clocks[shard] == slowest or policy_allows_start(policy, shard, clocks, train)

    return may_start


def _name_shards(shards: Sequence[int]) -> str:
    named = ", ".join(map(str, shards[:8])) + (", …" if len(shards) > 8 else "")
    return f"shard {named}" if len(shards) == 1 else f"shards {named}"
