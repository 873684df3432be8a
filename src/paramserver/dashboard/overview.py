"""What the page knows: the server's last answer, and what follows from the answers before it.

This module reads no clock and calls no server.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from typing import NamedTuple

from paramserver.client.connection.status import JobSummary, Status, WorkerStatus
from paramserver.client.progress.status import model, step
from paramserver.server.engine.times import Seconds
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.logs import duration

#: Speeds are averages over this many changes of the status, which come at most once a second.
WINDOW = 5

#: How long the page mentions a restart of the server or a change of the job.
NEWS_S = 30.0


class Totals(NamedTuple):
    """The times of a worker, and the number of gradients that it has sent in these times."""

    seconds: Seconds
    gradients: int


class Pace(NamedTuple):
    """How a worker has recently spent its time."""

    worker: WorkerStatus
    seconds: Seconds
    #: Seconds for one gradient; 0 before the first.
    computing_s: float
    transfer_s: float

    @property
    def gradient_s(self) -> float:
        """Computing and transfer together."""
        return self.computing_s + self.transfer_s


@dataclass(frozen=True)
class View:
    """Everything that the page shows."""

    #: The address of the server, as the user has given it.
    server: str
    status: Status = field(default_factory=Status)
    timeline: pb.TimelineResponse = field(default_factory=pb.TimelineResponse)
    jobs: Sequence[JobSummary] = ()
    #: When the server was last asked, and when it last answered, in seconds of a monotonic clock.
    now: float = 0.0
    answered_at: float | None = None
    #: Why the server has not answered the last time; empty if it has.
    error: str = ""
    #: The last restart or change of the job in a sentence, and when the page stops showing it.
    news: str = ""
    news_until: float = 0.0
    #: The last totals of each worker, oldest first. A worker that gets no work keeps those of its last turns.
    totals: Mapping[str, Sequence[Totals]] = field(default_factory=dict)
    #: (seconds of training, step) of the last answers that had a new step, oldest first.
    progress: Sequence[tuple[float, int]] = ()

    @property
    def steps_per_s(self) -> float:
        """The recent speed of the job; 0 if it is not known."""
        since_s, first = self.progress[0] if self.progress else (math.inf, 0)
        return (step(self.status) - first) / (self.status.seconds - since_s) if self.status.seconds > since_s else 0.0

    @property
    def paces(self) -> list[Pace]:
        """The workers, slowest first. Those that are about equally fast stay in the order of their names."""
        in_order = sorted(
            (self._pace(each) for each in self.status.workers), key=lambda each: _natural(each.worker.name)
        )
        times = sorted(each.gradient_s for each in in_order if each.gradient_s > 0)
        usual_s = times[(len(times) - 1) // 2] if times else 1.0

        def slowness(pace: Pace) -> tuple[bool, float]:
            ratio = pace.gradient_s / usual_s
            return pace.worker.state != "ready", 1.0 if 0.9 < ratio < 1.1 else ratio

        return sorted(in_order, key=slowness, reverse=True)

    def _pace(self, worker: WorkerStatus) -> Pace:
        totals = [Totals(Seconds(), 0), *self.totals.get(worker.name, ())]
        first, last = totals[1 if len(totals) > 2 else 0], totals[-1]
        seconds = Seconds(*(new - old for new, old in zip(astuple(last.seconds), astuple(first.seconds), strict=True)))
        count = max(1, last.gradients - first.gradients)
        return Pace(worker, seconds, seconds.computing / count, seconds.transfer / count)


def job_name(status: Status) -> str:
    """Return the name of the job, or else that of its model."""
    return status.name or model(status)


def with_error(view: View, error: str, now: float) -> View:
    """Return the view after the server has not answered. It keeps the last state."""
    return replace(view, error=error, now=now)


def with_answer(
    view: View, status: Status, timeline: pb.TimelineResponse, jobs: Sequence[JobSummary], now: float
) -> View:
    """Return the view after an answer of the server."""
    has_gone_back = step(status) < step(view.status) or status.seconds < view.status.seconds
    continues = status.job_id == view.status.job_id and not has_gone_back and not view.error
    totals, progress = (view.totals, view.progress) if continues else ({}, ())
    if not progress or step(status) > progress[-1][1]:
        progress = [*progress[-WINDOW:], (status.seconds, step(status))]
    news = _news(view, status, now)
    return View(
        view.server,
        status,
        timeline,
        jobs,
        now,
        answered_at=now,
        news=news or (view.news if now < view.news_until else ""),
        news_until=now + NEWS_S if news else view.news_until,
        totals={each.name: _with_totals(totals.get(each.name, ()), each) for each in status.workers},
        progress=progress,
    )


def _with_totals(before: Sequence[Totals], worker: WorkerStatus) -> Sequence[Totals]:
    seconds = Seconds(worker.computing_s, worker.sending_s, worker.receiving_s, worker.waiting_s)
    if not math.isfinite(seconds.total) or seconds.total <= 0:
        return ()
    if before and seconds == before[-1].seconds:
        return before
    # A worker that joins again under its old name counts from zero.
    has_rejoined = before and seconds.total < before[-1].seconds.total
    return [*(() if has_rejoined else before[-WINDOW:]), Totals(seconds, worker.pushes + worker.rejected)]


def _news(view: View, status: Status, now: float) -> str:
    before, sentences = view.status, []
    if view.answered_at is None:
        return ""
    if view.error:
        sentences.append(f"The server is back after {duration(now - view.answered_at)}.")
    if before.job_id and not status.job_id:
        sentences.append(f"The server no longer has the job {job_name(before)}.")
    elif before.job_id and status.job_id != before.job_id:
        sentences.append(f"A new job has started. The previous one was {job_name(before)}.")
    elif step(status) < step(before):
        sentences.append(f"The job has gone back from step {step(before):,} to its last snapshot.")
    return " ".join(sentences)


def _natural(name: str) -> tuple[str, int, str]:
    """Return a key that sorts worker-9 before worker-10."""
    return name.rstrip("0123456789"), len(name), name
