"""Warns if some ranks of a program in `async` push far less than others, and finds those that have never connected.

θ drifts towards the data of the ranks that push last, and nothing else would tell the user.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from paramserver.server.engine import events as ev
from paramserver.server.engine.placement.ranks import name_ranks
from paramserver.server.engine.view import EngineView
from paramserver.wire.job.length import counts_updates

#: Warn once a rank has missed this share of the job's steps, but at least `MIN_STEPS` and at most `MAX_STEPS`.
LONG_SHARE = 0.15
MIN_STEPS, MAX_STEPS = 10, 1000

#: The warning is withdrawn once all ranks have trained together for this multiple of the limit above.
RECOVERY_FACTOR = 2

#: A running job waits this long before it warns of a rank that has not pushed, or of a lack of gradients.
PATIENCE_S = 10.0


class Participation:
    """Keeps the warnings "trained_alone" and "never_pushed" of one job up to date, from `step` on."""

    def __init__(self, now: float, step: int = 0) -> None:
        #: The time of the last update.
        self.updated_at = now
        #: The last step at which some ranks trained alone.
        self._alone_at_step = step
        #: The notices that were given. They are about the job's speed, and not about its result.
        self._given: set[str] = set()

    def after_step(self, engine: EngineView) -> None:
        """Warn if the other ranks have trained for a long time without one that has data."""
        self._check_absence(engine, min(LONG_SHARE * engine.total_steps, MAX_STEPS))
        if "never_pushed" in engine.warnings:
            _check_missing_ranks(engine)

    def at_end(self, engine: EngineView) -> None:
        """Like `after_step`, for a job that may have ended long before its last step."""
        self._check_absence(engine, LONG_SHARE * engine.step)
        _check_missing_ranks(engine)

    def on_tick(self, engine: EngineView) -> None:
        """Warn of ranks that have not pushed yet, and of a job that cannot reach `train.updates`."""
        if not _applies(engine) or engine.context.now < engine.train_started + PATIENCE_S:
            return
        if engine.version >= MIN_STEPS * len(engine.clocks):
            _check_missing_ranks(engine)
        present = [shard for shard, state in enumerate(engine.leases.shards) if state.holder is not None]
        are_empty = present and all(engine.clocks[each] and not engine.leases.shards[each].samples for each in present)
        if engine.job.train.updates and are_empty and engine.context.now >= self.updated_at + PATIENCE_S:
            text = (
                f"the workers have pushed only None for {PATIENCE_S:g} s, so the job stays at {engine.version} of its "
                f"{engine.job.train.updates} updates. If the data has run out, call stop(), or ask for fewer updates"
            )
            self._warn_once(engine, "empty", text)

    def _check_absence(self, engine: EngineView, steps: float) -> None:
        if not _applies(engine):
            return
        steps = max(MIN_STEPS, steps)
        rank = _absent_rank(engine, steps)
        if rank is None:
            if engine.step >= self._alone_at_step + RECOVERY_FACTOR * steps:
                engine.warnings.withdraw("trained_alone")
        elif _has_ranks(engine):
            self._alone_at_step = engine.step
            engine.warnings.add("trained_alone", _explain_absence(engine, rank))
        else:
            self._warn_once(engine, "alone", _explain_absence(engine, rank))

    def _warn_once(self, engine: EngineView, topic: str, text: str) -> None:
        if text and topic not in self._given:
            self._given.add(topic)
            engine.context.effects.append(ev.Warn(text))


def note_connection(engine: EngineView, joined: ev.Joined) -> None:
    """Remember that a rank has connected."""
    if _has_ranks(engine):
        for rank in joined.allowed_shards or ():
            if rank < len(engine.clocks):
                engine.leases.shards[rank].has_connected = True


def explain_absent_ranks(engine: EngineView) -> str:
    """Return why θ lacks the data of ranks that have never connected; empty if it does not."""
    # The log replays pushes, but not connections.
    absent = [rank for rank, each in enumerate(engine.leases.shards) if not (each.has_connected or each.last_version)]
    if not (absent and _has_ranks(engine) and engine.version):
        return ""
    verb, data = ("has", "its") if len(absent) == 1 else ("have", "their")
    return (
        f"{name_ranks(absent)} {verb} never connected, so θ has learnt nothing from {data} data. "
        f"Start all {len(engine.clocks)} ranks, or lower workers. If the workers share their data, pass rank=None"
    )


def _absent_rank(engine: EngineView, steps: float) -> int | None:
    """Return a rank that has data but has missed this many steps; None if there is none."""
    newest_first = sorted(enumerate(engine.leases.shards), key=lambda each: -each[1].last_version)
    for later_ranks, (rank, shard) in enumerate(newest_first):
        # Weights make up for a rank that is only slow.
        is_missed = shard.samples and not (engine.job.train.weighted and shard.holder)
        if later_ranks and is_missed and engine.version - shard.last_version >= later_ranks * steps:
            return rank
    return None


def _check_missing_ranks(engine: EngineView) -> None:
    """Warn if θ has had updates, but no push of some ranks has counted."""
    engine.warnings.withdraw("never_pushed")
    if not (_has_ranks(engine) and engine.version):
        return
    if engine.policy.has_rounds:
        # A round that closes without a rank advances that rank's clock too.
        missing = [rank for rank, shard in enumerate(engine.leases.shards) if not shard.last_version]
        pushed, remedy = "pushed in time", ". To make the others wait, leave out backup_workers"
    else:
        missing = [rank for rank, clock in enumerate(engine.clocks) if not clock]
        pushed, remedy = "pushed", ""
        if engine.policy.max_delay:
            pushed, remedy = "pushed in time", ". If a rank is connected but slow, raise max_delay"
        elif _applies(engine) and not engine.job.train.weighted:
            remedy = ". To make the others wait, use sync, or updates with weighted=True"
    if missing:
        verb, data = ("has", "its") if len(missing) == 1 else ("have", "their")
        text = f"{name_ranks(missing)} {verb} never {pushed}, so θ has learnt nothing from {data} data{remedy}"
        engine.warnings.add("never_pushed", text)


def _applies(engine: EngineView) -> bool:
    return engine.job.program is not None and engine.job.train.mode == "async"


def _has_ranks(engine: EngineView) -> bool:
    return engine.job.program is not None and engine.job.program.has_ranks


def _explain_absence(engine: EngineView, rank: int) -> str:
    """Return the warning about a rank that has not pushed for a long time; empty if that is harmless."""
    absence = (
        f"rank {rank} has missed at least {engine.version - engine.leases.shards[rank].last_version} updates in a row"
    )
    drift = "If the ranks have different data, θ drifts towards the data of those that push last"
    instead = f"updates={engine.total_steps * len(engine.clocks)} instead of steps"
    if counts_updates(engine.job) or engine.clocks[rank] < engine.total_steps:
        if not _has_ranks(engine):
            return ""
        text = f"{absence}, so the others train alone. {drift}"
        if engine.job.train.weighted:
            return f"{text}. Start rank {rank} again"
        without_steps = "" if counts_updates(engine.job) else f" and {instead}"
        return f'{text}. To prevent that, pass weighted=True{without_steps}, or use mode="sync"'
    # After the last update, all clocks are equal, and the slowest rank is the one that pushed it.
    shards = engine.leases.shards
    slowest = min(range(len(shards)), key=lambda each: (engine.clocks[each], -shards[each].last_version))
    if not _has_ranks(engine):
        return f"a slow worker trains alone, while others have no steps left. To share the work, give {instead}"
    others = "alone" if len(engine.clocks) - engine.clocks.count(engine.total_steps) <= 1 else "almost alone"
    return (
        f"rank {slowest} trains {others}: {absence}. {drift}. "
        f"To prevent that, lower staleness, or pass weighted=True and {instead}"
    )
