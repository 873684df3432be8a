"""Decides whether moving shards that are expensive to read pays off before the job ends.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math
from statistics import median

from paramserver.server.engine import events as ev
from paramserver.server.engine.leases import Leases
from paramserver.server.engine.view import EngineView

#: A move must save this multiple of its reading time, because the saving is an estimate and the copy takes disk space.
PAYBACK_FACTOR = 2

#: An idle worker is reported only after this time, so that short jobs end without a warning.
NOTABLE_IDLE_S = 3.0


def is_repaid(engine: EngineView, saved_per_step_s: float, reading_s: float) -> bool:
    """Return whether shorter steps make up for a pause in which workers read."""
    return saved_per_step_s * _remaining_steps(engine) > PAYBACK_FACTOR * reading_s


def review_moves(engine: EngineView) -> None:
    """Approve the moves that would balance the workers, or else report the workers that stay idle.

    The moves are judged together: if two workers have too many shards, relieving only one of them saves nothing.
    """
    leases = engine.leases
    if not leases.reading.is_expensive or leases.unbalanced:
        return
    compute_times = [min(worker.computations) for worker in leases.workers.values() if worker.computations]
    if not compute_times:
        return
    balanced = leases.balanced_copy()
    reading_s = max(leases.reading_s(name, worker.shards) for name, worker in balanced.workers.items())
    saved_s = median(compute_times) * (_highest_load(leases) - _highest_load(balanced))
    if is_repaid(engine, saved_s, reading_s):
        leases.approve_moves()
        return
    for name, worker in leases.workers.items():
        is_idle = not worker.shards and engine.context.now >= worker.assigned_at + NOTABLE_IDLE_S
        if is_idle and balanced.workers[name].shards and not worker.was_reported_idle:
            worker.was_reported_idle = True
            text = (
                f"worker {name} stays idle for now: reading its share of the data would take about {reading_s:,.1f} s, "
                "which is unlikely to pay off before the job ends. To use all workers, start them before the job"
            )
            engine.context.effects.append(ev.Warn(text))


def _highest_load(leases: Leases) -> float:
    """Return the computing time of a step, in units of one shard on an average process."""
    return max(
        math.ceil(len(worker.shards) / worker.processes) * worker.processes / worker.weight
        for worker in leases.workers.values()
    )


def _remaining_steps(engine: EngineView) -> float:
    stop = engine.job.stop
    finished = engine.step
    remaining: float = engine.total_steps - finished
    if engine.job.optimizer.uses_line_search or stop.tolerance or stop.early_stopping:
        # The job may end long before its last step. Assume that it is at least half done.
        remaining = min(remaining, finished)
    elapsed_s = engine.context.now - engine.train_started
    if stop.max_seconds and elapsed_s > 0:
        remaining = min(remaining, finished * max(0.0, stop.max_seconds - elapsed_s) / elapsed_s)
    return remaining
