"""The heading, the diagnosis, the jobs and their output as HTML. Every text from the server passes through `escape`.

This module reads no clock and calls no server.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from html import escape
from urllib.parse import urlencode

from paramserver.client.connection.client import FINAL_STATES
from paramserver.client.connection.status import JobSummary
from paramserver.client.progress.view import phase
from paramserver.client.progress.words import format_number, name_of_loss, owner_text, time_span
from paramserver.dashboard.diagnosis import Finding
from paramserver.dashboard.overview import OpenedJob, Overview
from paramserver.wire.job.states import name_of_end
from paramserver.wire.security.printable import printable

#: The page shows this many findings below the first one.
MAX_EXTRA_FINDINGS = 2

#: Matches ANSI escape sequences, such as colour codes.
_ESCAPE_CODES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")

#: Each level has a sign, so that nothing depends on colour alone.
_SIGNS = {"fault": "✕", "warning": "!", "note": "i", "good": "✓"}


def heading(view: Overview) -> str:
    """Return the name of the job and its most important numbers."""
    status = view.status
    facts = [owner_text(status.key, status.submitted_by), view.mode, f"server {view.server}"]
    numbers: dict[str, str] = {}
    if status.job_id:
        count = view.count
        total = f"<small> / {count.total:,}</small>" if count.total else ""
        is_live = status.state == "train" and not view.error
        numbers[count.unit] = f"{count.done:,}{total}"
        if is_live:
            numbers[f"{count.unit}s per second"] = format_number(view.speed, 3)
        numbers[view.loss_name] = "–" if view.loss is None else format_number(view.loss, 3)
        for metric in status.validation.metrics[:1]:
            numbers[f"validation {escape(metric.name)}"] = format_number(metric.value, 3)
        if is_live and view.left_s:
            numbers["time left"] = time_span(view.left_s)
        if status.HasField("snapshot_age_s") and status.state not in FINAL_STATES:
            numbers["last snapshot"] = f"{time_span(max(1, round(status.snapshot_age_s)))}<small> ago</small>"
    if view.answered_at is not None and view.opened is None:
        numbers["workers"] = f"{len(status.workers):,}"
    tiles = "".join(f"<div><dt>{name}</dt><dd>{value}</dd></div>" for name, value in numbers.items())
    back = "" if view.opened is None else '<a class="back" href="./">← Overview</a>'
    bar = "" if view.share_done is None else f'<div class="progress"><i style="width:{view.share_done:.1%}"></i></div>'
    return (
        f'<header>{back}<div class="title"><h1>{escape(view.job_name or "paramserver")}</h1>'
        f"<p>{escape(' · '.join(filter(None, facts)))}</p></div><dl>{tiles}</dl></header>{bar}"
    )


def banner(findings: Sequence[Finding]) -> str:
    """Return the first finding in full, and the headlines of the next ones."""
    first, *others = findings
    remedy = f"<p><b>What to do:</b> {escape(first.remedy)}</p>" if first.remedy else ""
    more = "".join(f'<p class="also"><b>Also:</b> {escape(each.headline)}</p>' for each in others[:MAX_EXTRA_FINDINGS])
    return (
        f'<section class="banner {first.level}"><span class="sign">{_SIGNS[first.level]}</span><div>'
        f'<h2>{escape(first.headline)}</h2><p class="evidence">{escape(first.evidence)}</p>{remedy}{more}'
        "</div></section>"
    )


def loss_legend(view: Overview) -> str:
    """Return the heading of the loss curve."""
    legend = '<span><i class="line"></i>training</span>'
    if not view.timeline.steps:
        legend = (
            "the server no longer has this curve" if view.step and view.status.state in FINAL_STATES else "no steps"
        )
    elif view.timeline.validations:
        legend += '<span><i class="dot"></i>validation</span>'
    return f'<div class="caption"><h3>Loss by step</h3><div class="legend">{legend}</div></div>'


def jobs(view: Overview) -> str:
    """Return a link for each job: the running one, the waiting ones in order, and the others, newest first."""
    waiting = [each for each in view.jobs if each.state == "waiting"]
    ended = [each for each in view.jobs if each.state in FINAL_STATES]
    running = [each for each in view.jobs if phase(each.state) == "running"]
    shown = [*running, *waiting, *reversed(ended)]
    rows = "".join(_job(each, view) for each in shown) or '<p class="empty">No job was submitted.</p>'
    counts = f"{len(ended):,} finished · {len(waiting):,} waiting"
    return f'<div class="caption"><h3>Jobs</h3><div class="legend">{counts}</div></div><div class="jobs">{rows}</div>'


def _job(job: JobSummary, view: Overview) -> str:
    state = name_of_end(phase(job.state), job.cause)
    # Take the displayed job's progress from the status, which is refreshed more often than the job list.
    is_shown = job.job_id == view.status.job_id
    share = None
    if is_shown:
        share = view.share_done
    elif job.total_steps:
        share = job.steps / job.total_steps
    result = f"{share:.0%}" if share else ""
    if state == "done" and job.HasField("loss"):
        result = f"{name_of_loss(job.is_loss_recent)} {format_number(job.loss, 3)}"
    kind = f"{state} opened" if is_shown and view.opened is not None else state
    return (
        f'<a class="job {kind}" href="?{urlencode({"job": job.job_id})}"><span class="state">{state}</span>'
        f"<p><b>{escape(job.name)}</b> {escape(job.key)}</p><span>{result}</span></a>"
    )


def output(opened: OpenedJob) -> str:
    """Return the end of what a job has printed, or why the page does not have it."""
    if (job := opened.summary) is None:
        return ""
    command = f"<code>paramserver logs {escape(shlex.quote(job.name))}</code>"
    if opened.is_refused:
        body = (
            f'<p class="empty">The dashboard&#39;s key may not read this output. Only admins and the job&#39;s owner '
            f"(key <b>{escape(job.key)}</b>) may. Start the dashboard with such a key, or use it to run {command}.</p>"
        )
    elif opened.output:
        lines = _ESCAPE_CODES.sub("", opened.output.decode(errors="replace")).split("\n")
        # Keep only the text after the last carriage return, because progress bars overwrite their line.
        text = "\n".join(printable(line.rstrip("\r").rpartition("\r")[2].expandtabs()) for line in lines)
        body = f"<pre>{escape(text)}</pre>"
    else:
        body = '<p class="empty">The job has printed nothing, or the server no longer has its output.</p>'
    note = f"only the end; {command} has more" if opened.is_cut else ""
    return f'<div class="caption"><h3>Output</h3><div class="legend">{note}</div></div>{body}'
