"""What the page knows: the view of the status, the timeline, the jobs, and whether the server answers.

This module reads no clock and calls no server.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from paramserver.client.connection.status import JobSummary, Status
from paramserver.client.progress.view import View
from paramserver.client.progress.words import time_span
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.states import to_enum

#: How long the page mentions a restart of the server or a change of the job.
NEWS_DURATION_S = 30.0


@dataclass(frozen=True)
class OpenedJob:
    """The details of a job that somebody has clicked on."""

    #: The job's entry in the list of jobs when the details were read; None if it is not listed.
    summary: JobSummary | None = None
    curve: pb.TimelineResponse = field(default_factory=pb.TimelineResponse)
    #: The end of the job's output.
    output: bytes = b""
    #: The number of the last piece in `output`.
    last_piece: int = 0
    is_cut: bool = False
    #: The dashboard's key may not read the output.
    is_refused: bool = False


@dataclass(frozen=True)
class Overview(View):
    """Everything that the page shows."""

    timeline: pb.TimelineResponse = field(default_factory=pb.TimelineResponse)
    jobs: Sequence[JobSummary] = ()
    #: When the server was last asked, and when it last answered, in seconds of a monotonic clock.
    now: float = 0.0
    answered_at: float | None = None
    #: Why the last poll of the server failed; empty if it succeeded.
    error: str = ""
    #: The last restart or change of the job in a sentence, and when the page stops showing it.
    news: str = ""
    news_until: float = 0.0
    #: Set only on the page of a single job. That page shows the job's output instead of the workers.
    opened: OpenedJob | None = None

    @property
    def job_name(self) -> str:
        """The name of the job, or else that of its model."""
        return self.status.name or self.model


def with_error(view: Overview, error: str, now: float) -> Overview:
    """Return the overview after the server has not answered. It keeps the last state."""
    return replace(view, error=error, now=now)


def with_answer(
    view: Overview, status: Status, timeline: pb.TimelineResponse, jobs: Sequence[JobSummary], now: float
) -> Overview:
    """Return the overview after an answer of the server."""
    # Discard the progress history after an outage, because the earlier speed says nothing about the current speed.
    newer = (Overview(server=view.server) if view.error else view).after(status)
    news = view.news
    until = view.news_until
    if latest := _news(view, newer, now):
        news = latest
        until = now + NEWS_DURATION_S
    news = news if now < until else ""
    return replace(newer, timeline=timeline, jobs=jobs, now=now, answered_at=now, news=news, news_until=until)


def with_job(view: Overview, job_id: str, opened: OpenedJob) -> Overview:
    """Return the overview for the page of one job. Its status is empty if the server does not list the job."""
    if job_id == view.status.job_id:
        return replace(view, opened=opened)
    # Build the status from the list of jobs. To answer `Status` for an earlier job, the server would load its θ.
    status = pb.StatusResponse()
    if (job := opened.summary) is not None:
        status = pb.StatusResponse(
            **{name: getattr(job, name) for name in ("job_id", "name", "key", "submitted_by", "reason", "total_steps")},
            state=to_enum(pb.JobState, job.state),
            cause=to_enum(pb.Cause, job.cause),
            step=job.steps,
            is_loss_recent=job.is_loss_recent,
            loss=job.loss if job.HasField("loss") else None,
            seconds=max(0.0, job.ended_at - job.started_at),
        )
    return replace(view, status=Status(status), timeline=opened.curve, marks=(), news="", opened=opened)


def _news(before: Overview, view: Overview, now: float) -> str:
    if before.answered_at is None:
        return ""
    sentences = [f"The server is back after {time_span(now - before.answered_at)}."] if before.error else []
    if before.status.job_id and not view.status.job_id:
        sentences.append(f"The server no longer has the job {before.job_name}.")
    elif before.status.job_id and view.status.job_id != before.status.job_id:
        sentences.append(f"A new job has started. The previous one was {before.job_name}.")
    elif view.step < before.step:
        sentences.append(f"The job has gone back from step {before.step:,} to its last snapshot.")
    return " ".join(sentences)
