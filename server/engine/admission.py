"""Which gradients and other messages about a shard are accepted. `check_step` refuses a repeated push.

Pure functions of leases, clocks and the policy. This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from paramserver.server.engine.events import Code, GradientHeader, Refuse
from paramserver.server.engine.view import EngineView
from paramserver.wire.job.states import Phase
from paramserver.wire.limits import MAX_PROGRAM_SAMPLES
from paramserver.wire.tensors.sum_tree import name_of, sum_tree


def check_step(engine: EngineView, worker: str, shard: int, term: int, step: int) -> Refuse | None:
    """Return why a message about (shard, step), sent under the lease `term`, is refused; None if it is accepted."""
    state = engine.leases.shards[shard]
    clock = engine.clocks[shard]
    applied = engine.barrier.applied_steps(shard)
    if applied - state.missed <= step < applied:
        reason = f"the round of step {step} closed without shard {shard}; step {clock} is expected"
        return Refuse(worker, shard, step, Code.SUPERSEDED, reason)
    # Refuse a repeated push. The original has already advanced the shard's clock past this step.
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
        reason = f"step {step} of shard {shard} was assigned before the policy changed: compute it again"
        return Refuse(worker, shard, step, Code.STALE, reason)
    if not state.busy or step != state.assigned_step:
        # An unassigned step would bypass the barrier or the staleness bound. When a round closes without a shard, the
        # shard's clock advances, but its next step is not assigned yet.
        reason = f"step {step} of shard {shard} was not assigned, or was given up or refused since"
        return Refuse(worker, shard, step, Code.INVALID, reason, "not_assigned")
    return None


def check_header(engine: EngineView, header: GradientHeader) -> Refuse | None:
    """Return why a gradient that has passed `check_step` is refused; None if it counts."""
    worker, shard, step = header.worker, header.shard, header.step
    if engine.is_finishing:
        return Refuse(worker, shard, step, Code.SUPERSEDED, f"training is over: {engine.reason}")
    if reason := _why_invalid(engine, header):
        return Refuse(worker, shard, step, Code.INVALID, reason, "numbers")
    delay = engine.version - header.version
    if engine.policy.is_too_old(delay):
        limit = engine.policy.max_delay
        reason = f"the gradient of shard {shard} is {delay} versions old, max_delay is {limit}: compute it again"
        return Refuse(worker, shard, step, Code.STALE, reason)
    return None


def _why_invalid(engine: EngineView, header: GradientHeader) -> str:
    """Return why no correct worker could have sent this header; empty if one could."""
    if engine.phase is not Phase.TRAIN:
        return f"the job is in its {engine.phase} phase, not training"
    samples, loss = header.samples, header.loss
    if (program := engine.job.program) is not None:
        if header.skipped and max(header.skipped) >= (count := len(program.tensors) + len(program.tables)):
            return f"it skips number {max(header.skipped)}, but the job has only {count} tensors and tables"
        # A program may omit the loss (in which case it is NaN), and may have no examples for a step.
        if not 0 <= samples <= MAX_PROGRAM_SAMPLES or math.isinf(loss):
            return f"samples = {samples} is not between 0 and {MAX_PROGRAM_SAMPLES:,}, or the loss is infinite"
    elif header.skipped or header.position:
        return "only a program can skip tensors, or have a position"
    else:
        max_samples = engine.leases.shards[header.shard].rows * engine.job.train.local_steps
        if not 1 <= samples <= max_samples or not math.isfinite(loss):
            return f"samples = {samples} and loss = {loss}; 1 to {max_samples} samples and a finite loss are needed"
    if not 0 <= header.weight < math.inf:
        return f"denominator = {header.denominator}; a finite number of 0 or more is needed"
    if header.version > engine.version or (engine.policy.has_rounds and header.version != engine.version):
        return f"computed at version {header.version}, θ is at version {engine.version}"
    return ""


def check_sum(engine: EngineView, header: GradientHeader, verdicts: Sequence[Refuse | None]) -> Refuse | None:
    """Return why a sum is refused, given the verdict for each of its gradients; None if it counts."""
    refusals = [verdict for verdict in verdicts if verdict is not None]
    if refusals:
        first = refusals[0]
        duplicates = [refusal for refusal in refusals if refusal.code is Code.DUPLICATE]
        # Report a partly counted sum as STALE, so that the worker recomputes the rest. It would ignore DUPLICATE.
        is_partly_counted = first.code is Code.DUPLICATE and len(duplicates) < len(verdicts)
        code = Code.STALE if is_partly_counted else first.code
        reason = f"the sum of {name_of(header.node)}: {first.reason}"
        return first._replace(shard=header.shard, code=code, reason=reason)
    if not engine.policy.allows_sums:
        cause = "the job needs each gradient separately"
    elif header.node not in sum_tree(engine.job.data.shards):
        cause = "they are not a subtree of the sum tree"
    else:
        return None
    reason = f"{name_of(header.node)} came as a sum, but {cause}"
    return Refuse(header.worker, header.shard, header.step, Code.INVALID, reason, "sum")
