"""The heading, the diagnosis and the jobs as HTML. Every text from the server passes through `escape`.

This module reads no clock and calls no server.
"""

from __future__ import annotations

from collections.abc import Sequence
from html import escape

from paramserver.client.connection.client import ENDED
from paramserver.client.connection.status import JobSummary
from paramserver.client.progress.view import phase
from paramserver.client.progress.words import rounded, time_span
from paramserver.dashboard.diagnosis import Finding
from paramserver.dashboard.overview import Overview

#: The page shows this many findings below the first one, and this many jobs.
MOST_OTHERS, MOST_JOBS = 2, 4

#: Each level has a sign, so that nothing depends on colour alone.
_SIGNS = {"fault": "✕", "warning": "!", "note": "i", "good": "✓"}


def heading(view: Overview) -> str:
    """Return the name of the job and its most important numbers."""
    status = view.status
    facts = [status.submitted_by, view.mode, f"server {view.server}"]
    numbers = {}
    if status.job_id:
        total = f"<small> / {status.total_steps:,}</small>" if status.total_steps else ""
        is_live = status.state == "train" and not view.error
        numbers["step"] = f"{view.step:,}{total}"
        numbers["steps per second"] = rounded(view.steps_per_s, 3) if is_live else "–"
        numbers["loss"] = "–" if view.loss is None else rounded(view.loss, 3)
        for metric in status.validation.metrics[:1]:
            numbers[f"validation {escape(metric.name)}"] = rounded(metric.value, 3)
        if status.HasField("snapshot_age_s") and status.state not in ENDED:
            numbers["last snapshot"] = f"{time_span(max(1, round(status.snapshot_age_s)))}<small> ago</small>"
    if view.answered_at is not None:
        numbers["workers"] = f"{len(status.workers):,}"
    tiles = "".join(f"<div><dt>{name}</dt><dd>{value}</dd></div>" for name, value in numbers.items())
    return (
        f'<header><div class="title"><h1>{escape(view.job_name or "paramserver")}</h1>'
        f"<p>{escape(' · '.join(filter(None, facts)))}</p></div><dl>{tiles}</dl></header>"
        f'<div class="progress"><i style="width:{view.share_done or 0:.1%}"></i></div>'
    )


def banner(findings: Sequence[Finding]) -> str:
    """Return the first finding in full, and the headlines of the next ones."""
    first, *others = findings
    remedy = f"<p><b>What to do:</b> {escape(first.remedy)}</p>" if first.remedy else ""
    more = "".join(f'<p class="also"><b>Also:</b> {escape(each.headline)}</p>' for each in others[:MOST_OTHERS])
    return (
        f'<section class="banner {first.level}"><span class="sign">{_SIGNS[first.level]}</span><div>'
        f'<h2>{escape(first.headline)}</h2><p class="evidence">{escape(first.evidence)}</p>{remedy}{more}'
        "</div></section>"
    )


def loss_legend(view: Overview) -> str:
    """Return the heading of the loss curve."""
    legend = '<span><i class="line"></i>training</span>'
    if view.status.HasField("validation"):
        legend += '<span><i class="dot"></i>validation</span>'
    return f'<div class="caption"><h3>Loss by step</h3><div class="legend">{legend}</div></div>'


def jobs(view: Overview) -> str:
    """Return the current job, the next ones and the last ones, in the order in which they run."""
    waiting = [each for each in view.jobs if each.state == "waiting"]
    ended = [each for each in view.jobs if each.state in ENDED]
    running = [each for each in view.jobs if phase(each.state) == "running"]
    next_ones = waiting[: MOST_JOBS - len(running) - bool(ended)]
    shown = [*ended[::-1][: MOST_JOBS - len(running) - len(next_ones)][::-1], *running, *next_ones]
    rows = "".join(_job(each, view) for each in shown) or '<p class="empty">No job was submitted.</p>'
    counts = f"{len(ended):,} finished · {len(waiting):,} waiting"
    return f'<div class="caption"><h3>Jobs</h3><div class="legend">{counts}</div></div><div class="jobs">{rows}</div>'


def _job(job: JobSummary, view: Overview) -> str:
    state = phase(job.state)
    # The list is read less often than the status.
    share = view.share_done if job.job_id == view.status.job_id else job.total_steps and job.steps / job.total_steps
    result = f"{share:.0%}" if share else ""
    if state == "done" and job.HasField("loss"):
        result = f"loss {rounded(job.loss, 3)}"
    return (
        f'<div class="job {state}" title="{escape(job.reason)}"><span class="state">{state}</span>'
        f"<b>{escape(job.name)}</b><span>{escape(job.submitted_by or job.key)}</span><span>{result}</span></div>"
    )
