"""Records which worker computed which step, from the assignment until the gradient arrives, and who died."""

from __future__ import annotations

from collections import deque
from itertools import islice

from paramserver.server.engine import events as ev
from paramserver.wire.job.timing import Death, Span

#: Number of recent steps that are kept. They take 3 MB.
MAX_SPANS_KEPT = 20_000

#: Number of recent deaths that are kept.
MAX_DEATHS_KEPT = 1000


class Timeline:
    """Records the newest steps of a job, and the newest deaths of its workers."""

    def __init__(self) -> None:
        #: The fields of each `Span`. A plain tuple is three times as fast to create.
        self._spans: deque[tuple[str, int, int, float, float, bool]] = deque(maxlen=MAX_SPANS_KEPT)
        #: For each busy worker: when it began its current step, and its unfinished (shard, step) pairs.
        self._busy: dict[str, tuple[float, list[tuple[int, int]]]] = {}
        #: Deaths of workers that have returned.
        self._deaths: deque[Death] = deque(maxlen=MAX_DEATHS_KEPT)
        #: Time of death of each worker that has not returned, oldest first.
        self._dead: dict[str, float] = {}

    def record_grant(self, grant: ev.Grant, now: float) -> None:
        """Record that a worker gets work."""
        steps = [(shard, step) for kind, shard, _, step in grant.assignments if kind is ev.Kind.GRADIENT]
        self._busy[grant.worker] = now, steps
        if self._dead:
            self.record_alive(grant.worker, now)

    def record_push(self, worker: str, shard: int, step: int, now: float, lost: bool = False, count: int = 1) -> None:
        """Record that the gradient of a step has arrived; `lost` means that it was refused.

        A sum of `count` shards gives each an equal part of its time.
        """
        since, steps = self._busy.get(worker, (now, []))
        for member in range(shard, shard + count):
            if (member, step) in steps:
                end = now if count == 1 else now - (now - since) * (1 - 1 / (shard + count - member))
                self._spans.append((worker, member, step, since, end, lost))
                steps.remove((member, step))
                self._busy[worker] = (end, steps)
                since = end

    def record_revocation(self, worker: str, shard: int, now: float) -> None:
        """Record that a worker loses a shard, most often because it has died."""
        since, steps = self._busy.get(worker, (now, []))
        # A worker computes its steps in order, so only the first can be in progress.
        if steps and steps[0][0] == shard and now > since:
            self._spans.append(Span(worker, *steps[0], since, now, lost=True))
            since = now
        self._busy[worker] = since, [each for each in steps if each[0] != shard]

    def record_death(self, worker: str, now: float) -> None:
        """Record that a worker is dead, unless that is known."""
        self._dead.setdefault(worker, now)
        if len(self._dead) > MAX_DEATHS_KEPT:
            del self._dead[next(iter(self._dead))]

    def record_alive(self, worker: str, now: float) -> None:
        """Record that a worker is alive. If it was dead, it has returned."""
        if worker in self._dead:
            self._deaths.append(Death(worker, self._dead.pop(worker), now))

    def record_job_end(self, now: float) -> None:
        """Record that the job has ended while some workers still compute."""
        for worker, (since, steps) in self._busy.items():
            if steps and now > since:
                self._spans.append(Span(worker, *steps[0], since, now, lost=True))
        self._busy.clear()

    def since(self, start: float, max_spans: int = MAX_SPANS_KEPT) -> list[Span]:
        """Return the newest `max_spans` spans ordered by end time, with times relative to `start`."""
        newest = reversed([*islice(reversed(self._spans), max_spans)])
        return [
            Span(name, shard, step, began - start, end - start, lost) for name, shard, step, began, end, lost in newest
        ]

    def deaths(self, start: float) -> list[Death]:
        """Return the deaths that lasted beyond `start`, in order, with times relative to `start`."""
        deaths = [*self._deaths, *(Death(name, died) for name, died in self._dead.items())]
        return [
            Death(name, max(0.0, died - start), returned - start)
            for name, died, returned in sorted(deaths, key=lambda death: death.start)
            if returned > start
        ]

    def unfinished(self, start: float, now: float) -> list[Span]:
        """Return the step that each busy worker is computing, with times relative to `start`."""
        return [
            Span(name, *steps[0], since - start, now - start) for name, (since, steps) in self._busy.items() if steps
        ]
