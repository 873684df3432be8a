"""Warns if some ranks of a program in `async` push far less than others, or not at all.

θ drifts towards the data of the ranks that push last, and nothing else would tell the user.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from paramserver.server.engine import events as ev
from paramserver.server.engine.events import Effect
from paramserver.server.engine.placement.ranks import name_workers
from paramserver.server.engine.view import TrainingView

#: Warn once a rank has missed this share of the job's steps, and at least `MIN_STEPS`.
LONG_SHARE = 0.15
MIN_STEPS = 10

#: A running job waits this long before it warns of a rank that has not pushed, or of a lack of gradients.
PATIENCE_S = 10.0


class Participation:
    """The warnings of one job. Each is given once, and again after a restart of the server."""

    def __init__(self, shards: int, step: int, now: float) -> None:
        #: The job's step at the last push of each shard.
        self._steps = [step] * shards
        self._updated_at = now
        self._given: set[str] = set()

    def record_push(self, header: ev.GradientHeader, step: int, now: float) -> None:
        """Note a push that counts. `step` is the job's step."""
        self._steps[header.shard] = step
        if header.samples:
            self._updated_at = now

    def after_step(self, engine: TrainingView, effects: list[Effect]) -> None:
        """Warn if the other ranks have trained for long without one that has data."""
        if not _applies(engine) or engine.job.train.weighted or "alone" in self._given:
            return
        long = max(MIN_STEPS, LONG_SHARE * engine.total_steps)
        for rank, shard in enumerate(engine.leases.shards):
            # Count updates too, because ranks that push None finish steps without changing θ.
            missed = engine.version - shard.last_version
            if shard.samples and min(engine.step - self._steps[rank], missed) >= long:
                self._warn_once("alone", _explain_absence(engine, rank, missed), effects)
                return

    def on_tick(self, engine: TrainingView, effects: list[Effect], now: float) -> None:
        """Warn of ranks that have not pushed yet, and of a job that cannot reach `train.updates`."""
        if not _applies(engine) or now < engine.train_started + PATIENCE_S:
            return
        if engine.version >= MIN_STEPS * len(engine.clocks):
            self._warn_once("never", explain_missing_ranks(engine), effects)
        present = [shard for shard, state in enumerate(engine.leases.shards) if state.holder is not None]
        are_empty = present and all(engine.clocks[each] and not engine.leases.shards[each].samples for each in present)
        if engine.job.train.updates and are_empty and now >= self._updated_at + PATIENCE_S:
            text = (
                f"the workers have pushed only None for {PATIENCE_S:g} s, so the job stays at {engine.version} of its "
                f"{engine.job.train.updates} updates. If the data has run out, call stop(), or ask for fewer updates"
            )
            self._warn_once("empty", text, effects)

    def _warn_once(self, topic: str, text: str, effects: list[Effect]) -> None:
        if text and topic not in self._given:
            self._given.add(topic)
            effects.append(ev.Warn(text))


def explain_missing_ranks(engine: TrainingView) -> str:
    """Return a warning if θ has had updates, but some ranks have never pushed; otherwise an empty string."""
    missing = [rank for rank, clock in enumerate(engine.clocks) if not clock]
    if not (_applies(engine) and _has_ranks(engine) and engine.version and missing):
        return ""
    verb, data = ("has", "its") if len(missing) == 1 else ("have", "their")
    remedy = "" if engine.job.train.weighted else ". To make the others wait, use sync, or updates with weighted=True"
    names = name_workers(engine.job, engine.leases, missing)
    return f"{names} {verb} never pushed, so θ has learnt nothing from {data} data{remedy}"


def _applies(engine: TrainingView) -> bool:
    return engine.job.program is not None and engine.job.train.mode == "async"


def _has_ranks(engine: TrainingView) -> bool:
    return engine.job.program is not None and engine.job.program.has_ranks


def _explain_absence(engine: TrainingView, rank: int, missed: int) -> str:
    """Return the warning about a rank that has made none of the last `missed` updates; empty if that is harmless."""
    drift = "If the ranks have different data, θ drifts towards the data of those that push last"
    if engine.job.train.updates:
        if not _has_ranks(engine):
            return ""
        return (
            f"rank {rank} has made none of the last {missed} updates, so the others train alone. {drift}. "
            'To prevent that, use weighted=True, or mode="sync"'
        )
    slowest = engine.clocks.index(min(engine.clocks))
    instead = f"updates={engine.total_steps * len(engine.clocks)} instead of steps"
    if not _has_ranks(engine):
        return f"a slow worker trains alone, while others have no steps left. To share the work, give {instead}"
    others = "alone" if len(engine.clocks) - engine.clocks.count(engine.total_steps) == 1 else "almost alone"
    return (
        f"rank {slowest} trains {others}: rank {rank} has made none of the last {missed} updates. {drift}. "
        f'To prevent that, pass weighted=True and {instead}, or use mode="sync"'
    )
