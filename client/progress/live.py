"""Shows progress on a terminal, in a view that updates in place."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from paramserver.client.connection.client import FINAL_STATES
from paramserver.client.connection.updates import Update
from paramserver.client.progress.advice import idle_workers, missing_workers
from paramserver.client.progress.bar import PassBar
from paramserver.client.progress.view import MIN_SHOWN_DURATION_S, Row, View
from paramserver.client.progress.words import format_count, format_seconds, owner_text, ranges, size, time_span
from paramserver.wire.job.states import name_of_end

#: Number of workers that are shown on any terminal, however small.
_MIN_WORKERS = 4
#: Width of the table of workers when it shows their times, not counting the names.
_WIDE_TABLE_WIDTH = 70
_MAX_DEPARTED_WORKERS = 3
_MAX_WAITS = 3
#: Warn about a late worker only within this many seconds of its deadline. Until then, only the table shows the wait.
_DEADLINE_WARNING_S = 30.0
_COLOURS = {
    "computes": "green",
    "waits": "yellow",
    "finished": "cyan",
    "ready": "green",
    "silent": "yellow",
    "slow": "yellow",
    "stuck": "red",
    "died": "red",
    "done": "green",
    "failed": "red",
    "stopped": "yellow",
}


class LiveView:
    """Draws the view of the newest update."""

    def __init__(self, server: str = "") -> None:
        self.view = View(server=server)
        self.bar = PassBar()

    def show(self, update: Update) -> None:
        """Record the newest update, which the next redraw shows."""
        self.view = self.view.after(update.status)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield fit_to_terminal(console, self.view) if self.view.marks else Text("starting …", style="dim")
        yield self.bar


@contextmanager
def live_view(console: Console, server: str = "") -> Iterator[LiveView]:
    """Yield a view that is redrawn a few times a second. A file or pipe gets only its last state."""
    live = LiveView(server)
    with Live(live, console=console, refresh_per_second=8):
        yield live


def fit_to_terminal(console: Console, view: View) -> RenderableType:
    """Return the view with as many workers as fit on the terminal. A file or pipe gets all workers."""
    if not console.is_terminal:
        return render(view)
    is_wide = console.width >= _WIDE_TABLE_WIDTH + max((len(row.worker.name) for row in view.rows), default=0)
    other_lines = len(console.render_lines(render(view, 0, is_wide)))
    return render(view, max(_MIN_WORKERS, console.height - other_lines - 1), is_wide)


def render(view: View, max_workers: int | None = None, is_wide: bool = True) -> RenderableType:
    """Return the job, its progress, and what each worker is doing, slowest first.

    With `is_wide`, a column shows where each worker's time goes.
    """
    status = view.status
    # Show the owner only on a server that several people can share.
    owner = owner_text(status.key, status.submitted_by) if view.server else ""
    owner_lines = [Text(f"submitted by {owner}")] if owner else []
    if status.state == "waiting":
        return Group(Text(f"job {status.name} waits for its turn: {status.reason}"), *owner_lines)
    parts: list[RenderableType] = [_headline(view)]
    if status.reason and status.state in FINAL_STATES:
        # On a line of its own, so that a narrow terminal does not cut it off.
        parts.append(Text(status.reason))
    # The reason above already describes a failure.
    if status.state != "failed":
        parts += [Text(f"warning: {text}", style="bold yellow") for text in status.warnings]
    if status.job_id:
        parts += [_bar(view), _numbers(view)]
    parts += owner_lines
    if status.waiting_jobs:
        parts.append(Text(f"waiting jobs: {status.waiting_jobs}; `paramserver jobs` lists them"))
    if scores := view.validation:
        parts.append(Text(scores))
    if private := view.privacy:
        parts.append(Text(f"privacy: {private}"))
    # A local run that was told to save nothing needs no reminder.
    if status.durability and (view.server or view.setting("server", "durability") != "none"):
        parts.append(Text(f"durability: {status.durability}"))
    if view.rows or status.left:
        parts.append(_workers_table(view, max_workers, is_wide))
    if status.state not in FINAL_STATES and (bottleneck := view.bottleneck):
        parts.append(Text(f"bottleneck: {bottleneck}"))
    if status.partitions:
        parts.append(_partitions_table(view))
    parts += [Text(warning, style="yellow") for warning in _warnings(view) if warning]
    if status.table_rows:
        rows = ", ".join(f"{name} {count:,}" for name, count in sorted(status.table_rows.items()))
        parts.append(Text(f"rows of tables: {rows}"))
        if status.memory_bytes and not status.partitions:
            parts.append(Text(f"server's memory: {size(status.memory_bytes)}, {size(status.free_memory_bytes)} free"))
    if status.rejected:
        parts.append(Text(f"refused pushes: {_format_reasons(status.rejected)}", style="yellow"))
    for worker in [worker for worker in status.left if worker.rejected][-_MAX_DEPARTED_WORKERS:]:
        parts.append(Text(f"  of {worker.name}, which has left: {_format_reasons(worker.reasons)}", style="dim"))
    return Group(*parts)


def _headline(view: View) -> Text:
    status = view.status
    text = Text(no_wrap=True, overflow="ellipsis")
    if status.job_id:
        text.append(view.model, style="bold")
        parts = format_count(view.shards, "rank" if view.has_ranks else "worker" if view.is_program else "shard")
        mode = f"weighted {view.mode}" if view.setting("train", "weighted", False) else view.mode
        text.append(f" · {mode} · {parts} · job {status.name or status.job_id} · ")
    colour = "yellow" if status.warnings and status.state != "failed" else _COLOURS.get(status.state, "cyan")
    text.append(name_of_end(status.state, status.cause), style=colour)
    if status.reason and status.state not in FINAL_STATES:
        text.append(f": {status.reason}")
    return text


def _bar(view: View) -> RenderableType:
    if view.is_script:
        return Text(f"{view.steps} steps")
    limit = f", or {time_span(view.limit_s)}" if view.limit_s else ""
    bar = ProgressBar(total=1, completed=view.share_done or 0, width=40, pulse=view.share_done is None)
    grid = Table.grid(padding=(0, 1))
    grid.add_row(bar, Text(f"{view.steps} steps{limit}"))
    return grid


def _numbers(view: View) -> Text:
    status = view.status
    parts = [format_seconds(status.seconds), *view.numbers]
    if not view.is_script:
        parts.append(f"version {status.version}")
    # Hide the traffic if it is zero, as it is when tensors go through shared memory.
    if status.bytes_received or status.bytes_sent:
        parts.append(f"{size(status.bytes_received)} in, {size(status.bytes_sent)} out")
    return Text(" · ".join(parts))


def _workers_table(view: View, max_workers: int | None, is_wide: bool) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="dim")
    table.add_column("worker", no_wrap=True)
    table.add_column("shards", no_wrap=True)
    for heading in ("step", "pushes"):
        table.add_column(heading, justify="right", no_wrap=True)
    has_times = is_wide and any(row.seconds.total for row in view.rows)
    if has_times:
        table.add_column("comp/send/recv/wait", justify="right", no_wrap=True)
    # Only this column shrinks on a narrow terminal.
    table.add_column("now")
    table.add_column("time", justify="right", no_wrap=True)
    for row in view.rows[:max_workers]:
        worker = row.worker
        times = [_format_time_shares(row)] if has_times else []
        since_s = worker.silent_s if worker.state == "silent" else worker.activity_s
        table.add_row(
            Text(worker.name + (f" ×{worker.processes}" if worker.processes > 1 else "")),
            ranges(worker.shards) or "–",
            "–" if row.step is None else str(row.step),
            str(worker.pushes),
            *times,
            _activity(row),
            time_span(round(since_s, 1)) if since_s >= MIN_SHOWN_DURATION_S else "",
        )
    if max_workers is not None and len(view.rows) > max_workers:
        table.add_row(f"… and {len(view.rows) - max_workers} more")
    for worker in view.dead[-_MAX_DEPARTED_WORKERS:]:
        died = Text(f"died at {worker.work}" if worker.work else "died", style=_COLOURS["died"])
        times = ["–"] if has_times else []
        counts = "–", "–", str(worker.pushes), *times
        table.add_row(Text(worker.name), *counts, died, time_span(worker.activity_s))
    return table


def _format_time_shares(row: Row) -> str:
    seconds = row.seconds
    parts = seconds.computing, seconds.sending, seconds.receiving, seconds.waiting
    return f"{'/'.join(f'{100 * part / seconds.total:.0f}' for part in parts)} %" if seconds.total else "–"


def _activity(row: Row) -> Text:
    """Return what a worker does, and why any of its pushes were refused."""
    worker = row.worker
    text = Text(row.activity, style=_COLOURS.get(worker.activity if worker.state == "ready" else worker.state, ""))
    if worker.reasons:
        text.append(f"; refused: {_format_reasons(worker.reasons)}")
    return text


def _format_reasons(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {reason}" for reason, count in sorted(counts.items()))


def _partitions_table(view: View) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    table.add_column("server", no_wrap=True)
    table_headings = ("rows", "memory", "free") if view.status.table_rows else ()
    for heading in ("dense" if table_headings else "parameters", *table_headings, "version", "in", "out"):
        table.add_column(heading, justify="right", no_wrap=True)
    table.add_column("state")
    for partition in view.status.partitions:
        sizes = f"{partition.table_rows:,}", size(partition.memory_bytes), size(partition.free_memory_bytes)
        table.add_row(
            Text(f"{partition.partition} {partition.address}".rstrip()),
            f"{partition.elements:,}",
            *sizes[: len(table_headings)],
            str(partition.version),
            size(partition.bytes_received),
            size(partition.bytes_sent),
            Text(partition.state, style=_COLOURS["ready"] if partition.ready else "yellow"),
        )
    return table


def _warnings(view: View) -> Iterator[str]:
    status = view.status
    if not view.rows:
        yield "no worker is connected"
    yield from (*status.refusals, *status.fallbacks)
    waits = [
        wait.reason
        for wait in status.waiting_for
        if wait.since_s >= MIN_SHOWN_DURATION_S
        and (not wait.worker or (wait.HasField("due_s") and wait.due_s < _DEADLINE_WARNING_S))
    ]
    yield from waits[:_MAX_WAITS]
    if len(waits) > _MAX_WAITS:
        yield f"… and {len(waits) - _MAX_WAITS} more"
    if view.server:
        yield from (missing_workers(view), idle_workers(view))
