"""The workers as HTML: a row for each, with its timeline and its shares of computing, transfer and waiting.

This module reads no clock and calls no server.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from html import escape
from statistics import median
from typing import NamedTuple

from paramserver.client.connection.client import FINAL_STATES
from paramserver.client.progress.view import Row
from paramserver.client.progress.words import format_count, time_span
from paramserver.dashboard.overview import Overview
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.timing import Seconds

#: Up to this number of workers, each has its own row.
MAX_ROWS = 8
#: With more than `MAX_ROWS` workers, this many of the slowest have their own row. The others share one.
SLOWEST_WORKERS_SHOWN = 4

#: The timeline has this many units from left to right.
_WIDTH = 1000

_LEGEND = "".join(f'<span><i class="{name}"></i>{name}</span>' for name in ("computing", "transfer", "waiting"))


class BusySpan(NamedTuple):
    """The time that a worker spent on one step of its shards, as fractions of the timeline from 0 to 1."""

    start: float
    end: float
    lost: bool


def busy_spans(timeline: pb.TimelineResponse) -> tuple[dict[str, list[BusySpan]], float]:
    """Return the spans of each worker, and the length of the timeline in seconds."""
    spans = [*timeline.spans, *timeline.unfinished]
    if not timeline.spans:
        return {}, 0.0
    # The server has left out the spans that ended earlier, so the timeline is complete only from here.
    first = timeline.spans[0]
    left = first.end if first.step else first.start
    length = max(each.end for each in spans) - left
    if not length > 0:
        return {}, 0.0
    by_worker: dict[str, list[BusySpan]] = {}
    last: dict[int, pb.Span] = {}
    for span in spans:
        row = by_worker.setdefault(timeline.workers[span.worker], [])
        before = last.get(span.worker)
        continues = before is not None and (before.end, before.step, before.lost) == (span.start, span.step, span.lost)
        start = row.pop().start if continues else (span.start - left) / length
        row.append(BusySpan(start, (span.end - left) / length, span.lost))
        last[span.worker] = span
    return by_worker, length


def workers(view: Overview, blamed: Collection[str]) -> str:
    """Return the panel. The rows of the workers in `blamed` stand out."""
    caption = f'<div class="caption"><h3>Workers, slowest first</h3><div class="legend">{_LEGEND}</div></div>'
    rows = view.rows
    if not rows:
        return f'<div class="workers">{caption}<p class="empty">No worker is connected.</p></div>'
    by_name, length_s = busy_spans(view.timeline)
    count = len(rows) if len(rows) <= MAX_ROWS else SLOWEST_WORKERS_SHOWN
    lines = [_row([each], by_name, each.worker.name in blamed) for each in rows[:count]]
    if rows[count:]:
        lines.append(_row(rows[count:], by_name, is_blamed=False))
    window = f"the last {time_span(length_s)}" if length_s else "no steps yet"
    titles = f"<span></span><span>timeline: {window}</span><span>share of time</span><span>per gradient</span>"
    table = f'<div class="rows"><div class="row titles">{titles}</div>{"".join(lines)}</div>'
    if view.bottleneck and view.status.state not in FINAL_STATES:
        table += f'<p class="bottleneck"><b>The bottleneck is</b> {escape(view.bottleneck)}.</p>'
    return f'<div class="workers">{caption}{table}</div>'


def _row(rows: Sequence[Row], by_name: Mapping[str, Sequence[BusySpan]], is_blamed: bool) -> str:
    """Return the row of one worker, or of several."""
    worker = rows[0].worker
    seconds = Seconds()
    for row in rows:
        seconds.add(row.seconds)
    name = worker.name
    kind = "blamed" if is_blamed else ""
    note = {"ready": format_count(len(worker.shards), "shard"), "slow": "left out"}.get(worker.state, worker.state)
    if len(rows) > 1:
        name = f"{len(rows):,} others"
        note = "one line each"
        kind = "several"
    elif worker.state != "ready":
        # Hide the worker's averages, which are out of date because it no longer gets work.
        seconds = Seconds()
    gradient_s = median(each.gradient_s for each in rows)
    return (
        f'<div class="row {kind}"><div class="name" title="{escape(name)}"><b>{escape(name)}</b><small>{note}</small>'
        f"</div>{_timeline(rows, by_name)}{_shares(seconds)}"
        f'<span class="pace">{time_span(gradient_s) if gradient_s else "–"}</span></div>'
    )


def _shares(seconds: Seconds) -> str:
    parts = {"computing": seconds.computing, "transfer": seconds.transfer, "waiting": seconds.waiting}
    shares = {name: part / seconds.total for name, part in parts.items() if part > 0}
    bars = (
        f'<i class="{name}" style="width:{share:.1%}">{f"{share:.0%}" if share >= 0.3 else ""}</i>'
        for name, share in shares.items()
    )
    return f'<div class="shares">{"".join(bars)}</div>'


def _timeline(rows: Sequence[Row], by_name: Mapping[str, Sequence[BusySpan]]) -> str:
    """Return a line for each worker. Each span is split into computing and transfer by the worker's averages."""
    paths: dict[str, list[str]] = {"transfer": [], "computing": [], "lost": []}

    def draw(kind: str, line: int, start: float, end: float) -> None:
        if end > 0:
            paths[kind].append(
                f"M{_WIDTH * max(0, start):.1f} {line}H{_WIDTH * end:.1f}v1H{_WIDTH * max(0, start):.1f}z"
            )

    for line, row in enumerate(rows):
        seconds = row.seconds
        busy = (seconds.computing + seconds.transfer) or 1.0
        for start, end, lost in by_name.get(row.worker.name, ()):
            # A narrow gap separates the spans of a worker that never waits.
            length = max(end - start - 0.004, (end - start) / 2)
            began = start + length * seconds.receiving / busy
            computed = start + length * (1 - seconds.sending / busy)
            if lost:
                draw("lost", line, start, start + length)
            else:
                draw("transfer", line, start, began)
                draw("computing", line, began, computed)
                draw("transfer", line, computed, start + length)
    shapes = "".join(f'<path class="{kind}" d="{"".join(path)}"/>' for kind, path in paths.items())
    picture = f'<svg viewBox="0 0 {_WIDTH} {len(rows)}" preserveAspectRatio="none">{shapes}</svg>'
    return f'<div class="timeline">{picture}</div>'
