"""Which gradients and other messages about a shard are accepted.

Pure functions of leases, clocks and the policy. This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from paramserver.server.engine.events import Code, GradientHeader, Refuse
from paramserver.server.engine.leases import ShardState
from paramserver.server.engine.policies import Policy
from paramserver.wire.limits import PROGRAM_SAMPLES
from paramserver.wire.tensors.sum_tree import SumTree, name_of


def check_step(
    worker: str, shard: int, term: int, step: int, state: ShardState, clock: int, in_round: bool, policy: Policy
) -> Refuse | None:
    """Return why a message about (shard, step) is refused; None if it is accepted.

    Args:
        term: the lease term under which the worker sends.
        clock: the next step expected of the shard.
        in_round: whether the open round holds a gradient of the shard.
    """
    applied = clock - in_round
    if applied - state.missed <= step < applied:
        reason = f"the round of step {step} closed without shard {shard}; step {clock} is expected"
        return Refuse(worker, shard, step, Code.SUPERSEDED, reason)
    if step < clock:
        reason = f"step {step} of shard {shard} was already counted; step {clock} is expected"
        return Refuse(worker, shard, step, Code.DUPLICATE, reason)
    if state.holder != worker or state.term != term:
        reason = (
            f"the lease on shard {shard} with term {term} has ended; "
            f"term {state.term} belongs to {state.holder or 'no worker'}"
        )
        return Refuse(worker, shard, step, Code.FENCED, reason)
    if step > clock:
        reason = f"step {step} of shard {shard} is too early; step {clock} is expected"
        return Refuse(worker, shard, step, Code.GAP, reason)
    if state.recalled:
        reason = f"step {step} of shard {shard} was assigned before the policy became {policy.name}: compute it again"
        return Refuse(worker, shard, step, Code.STALE, reason)
    if not state.busy or step != state.assigned_step:
        # An unassigned step would bypass the barrier or the staleness bound. When a round closes without a shard, the
        # shard's clock advances, but its next step is not assigned yet.
        reason = f"step {step} of shard {shard} was not assigned, or was given up or refused since"
        return Refuse(worker, shard, step, Code.INVALID, reason, "not_assigned")
    return None


def check_numbers(c: GradientHeader, version: int, most: int | None, policy: Policy) -> Refuse | None:
    """Return why the gradient of an accepted step is refused; None if it counts.

    Args:
        version: the current version of θ.
        most: the highest number of examples in one step of the shard; None for a program. A program may also leave
            out the loss, which is NaN then, and may have no examples for a round.
    """
    if most is None:
        least = 0 if policy.rounds else 1
        if not least <= c.samples <= PROGRAM_SAMPLES or math.isinf(c.loss):
            reason = f"samples = {c.samples} is not between {least} and {PROGRAM_SAMPLES:,}, or the loss is infinite"
            return Refuse(c.worker, c.shard, c.step, Code.INVALID, reason, "numbers")
    elif not 1 <= c.samples <= most or not math.isfinite(c.loss):
        reason = f"samples = {c.samples} and loss = {c.loss}; 1 to {most} samples and a finite loss are needed"
        return Refuse(c.worker, c.shard, c.step, Code.INVALID, reason, "numbers")
    if not 0 <= c.weight < math.inf:
        reason = f"denominator = {c.denominator}; a finite number of 0 or more is needed"
        return Refuse(c.worker, c.shard, c.step, Code.INVALID, reason, "numbers")
    if c.version > version or (policy.rounds and c.version != version):
        reason = f"computed at version {c.version}, θ is at version {version}"
        return Refuse(c.worker, c.shard, c.step, Code.INVALID, reason, "numbers")
    delay, limit = version - c.version, policy.max_delay
    if 0 < limit < delay:
        reason = f"the gradient of shard {c.shard} is {delay} versions old, max_delay is {limit}: compute it again"
        return Refuse(c.worker, c.shard, c.step, Code.STALE, reason)
    return None


def check_sum(c: GradientHeader, refusals: Sequence[Refuse | None], policy: Policy, tree: SumTree) -> Refuse | None:
    """Return why a sum is refused, given the answer for each of its gradients; None if it counts."""
    refused = [each for each in refusals if each is not None]
    if not refused:
        if policy.sums and c.node in tree:
            return None
        cause = "they are not a subtree of the sum tree" if policy.sums else "the job needs each gradient separately"
        return Refuse(c.worker, c.shard, c.step, Code.INVALID, f"{name_of(c.node)} came as a sum, but {cause}", "sum")
    first = refused[0]
    # A worker ignores DUPLICATE, but it has to compute the rest of this sum again.
    is_partly_counted = first.code is Code.DUPLICATE and sum(r.code is Code.DUPLICATE for r in refused) < len(refusals)
    code = Code.STALE if is_partly_counted else first.code
    return first._replace(shard=c.shard, code=code, reason=f"the sum of {name_of(c.node)}: {first.reason}")
