"""Shows progress on a terminal, in a view that updates in place."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import timedelta

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from paramserver.client.connection.client import ENDED, Update
from paramserver.client.connection.status import Status, WorkerStatus
from paramserver.client.progress.status import (
    StepRate,
    activity,
    idle_workers,
    is_loop,
    mean_staleness,
    missing_workers,
    mode,
    model,
    privacy,
    slowest_first,
    step,
    time_shares,
    validation,
)

#: Number of workers that are shown on any terminal, however small.
_FEWEST_WORKERS = 4
#: Width of the table of workers when it shows their times, not counting the names.
_WIDE = 70
_MOST_LEFT = 3
_MOST_WAITS = 3
#: Shorter durations are not shown: they are normal, and change too fast to read.
_NOTABLE_S = 0.5
#: A wait for a worker gets its own line only if its deadline is this close. Until then, the table of workers shows it.
_SOON_S = 30.0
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
    """A view of the newest update, redrawn a few times a second."""

    def __init__(self, server: str = "") -> None:
        self._server = server
        self._rate = StepRate()
        self._status: Status | None = None

    def show(self, update: Update) -> None:
        """Take the newest update."""
        self._rate.add(update.status)
        self._status = update.status

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        if self._status is None:
            yield Text("starting …", style="dim")
        else:
            yield fit_to_terminal(console, self._status, self._rate.steps_per_s, self._server)


def fit_to_terminal(console: Console, status: Status, steps_per_s: float = 0.0, server: str = "") -> RenderableType:
    """Return the view with as many workers as fit on the terminal. A file or pipe gets all workers."""
    if not console.is_terminal:
        return render(status, steps_per_s, server)
    is_wide = console.width >= _WIDE + max((len(worker.name) for worker in status.workers), default=0)
    others = len(console.render_lines(render(status, steps_per_s, server, 0, is_wide)))
    return render(status, steps_per_s, server, max(_FEWEST_WORKERS, console.height - others - 1), is_wide)


def render(
    status: Status, steps_per_s: float = 0.0, server: str = "", most_workers: int | None = None, is_wide: bool = True
) -> RenderableType:
    """Return a view of the status: the job, its progress, and what each worker does, the slowest first.

    With `is_wide`, a column shows where each worker's time goes.
    """
    if status.state == "waiting":
        return Text(f"job {status.name} waits for its turn: {status.reason}")
    parts: list[RenderableType] = [_headline(status)]
    if status.reason and status.state in ENDED:
        # On a line of its own, so that a narrow terminal does not cut it off.
        parts.append(Text(status.reason))
    if status.job_id:
        parts += [Text(f"{step(status)} steps") if is_loop(status) else _bar(status), _numbers(status, steps_per_s)]
    # Only for a server that several people can share.
    if server and status.submitted_by:
        parts.append(Text(f"submitted by {status.submitted_by}"))
    if status.waiting_jobs:
        parts.append(Text(f"waiting jobs: {status.waiting_jobs}; `paramserver jobs` lists them"))
    if scores := validation(status):
        parts.append(Text(scores))
    if private := privacy(status):
        parts.append(Text(f"privacy: {private}"))
    if status.durability:
        parts.append(Text(f"durability: {status.durability}"))
    if status.workers or status.left:
        parts.append(_workers(status, most_workers, is_wide))
    if status.bottleneck:
        parts.append(Text(f"bottleneck: {status.bottleneck}"))
    if not status.workers:
        parts.append(Text("no worker is connected", style="yellow"))
    parts += [Text(warning, style="yellow") for warning in (*status.refusals, *status.fallbacks)]
    if status.partitions:
        parts.append(_partitions(status))
    parts += _waits(status)
    if server and (advice := missing_workers(status, server)):
        parts.append(Text(advice, style="yellow"))
    if server and (advice := idle_workers(status)):
        parts.append(Text(advice, style="yellow"))
    if status.table_rows:
        rows = ", ".join(f"{name} {count:,}" for name, count in sorted(status.table_rows.items()))
        parts.append(Text(f"rows of tables: {rows}"))
    if status.rejected:
        parts.append(Text(f"refused pushes: {_reasons(status.rejected)}", style="yellow"))
    for worker in [worker for worker in status.left if worker.rejected][-_MOST_LEFT:]:
        parts.append(Text(f"  of {worker.name}, which has left: {_reasons(worker.reasons)}", style="dim"))
    return Group(*parts)


def _headline(status: Status) -> Text:
    text = Text(no_wrap=True, overflow="ellipsis")
    if status.job_id:
        text.append(model(status), style="bold")
        text.append(f" · {mode(status)} · {len(status.clock)} shards · job {status.name or status.job_id} · ")
    text.append(status.state, style=_COLOURS.get(status.state, "cyan"))
    if status.reason and status.state not in ENDED:
        text.append(f": {status.reason}")
    return text


def _bar(status: Status) -> RenderableType:
    grid = Table.grid(padding=(0, 1))
    total = status.total_steps or None
    done = Text(f"{step(status)}/{total or '?'} steps")
    grid.add_row(ProgressBar(total=total, completed=step(status), width=40, pulse=total is None), done)
    return grid


def _numbers(status: Status, steps_per_s: float) -> Text:
    parts = [f"loss {status.loss:.6g}" if status.HasField("loss") else "loss –"]
    parts.append(f"{status.seconds:.1f} s")
    if steps_per_s:
        parts.append(f"{steps_per_s:.3g} steps/s")
        left_s = (status.total_steps - step(status)) / steps_per_s
        if status.state == "train" and left_s > 0:
            parts.append(f"{timedelta(seconds=round(left_s))} left")
    delays = f"staleness {mean_staleness(status):.2g}, most {max(status.staleness, default=0)}"
    if not is_loop(status):
        parts += [f"version {status.version}", delays]
    # Tensors in shared memory do not count.
    if status.bytes_received or status.bytes_sent:
        parts.append(f"{_size(status.bytes_received)} in, {_size(status.bytes_sent)} out")
    return Text(" · ".join(parts))


def _workers(status: Status, most: int | None, is_wide: bool) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    table.add_column("worker", no_wrap=True)
    table.add_column("shards", no_wrap=True)
    for heading in ("step", "lag", "pushes"):
        table.add_column(heading, justify="right", no_wrap=True)
    has_times = is_wide and any(map(time_shares, status.workers))
    if has_times:
        table.add_column("comp/send/recv/wait", justify="right", no_wrap=True)
    # Only this column shrinks on a narrow terminal.
    table.add_column("now")
    table.add_column("time", justify="right", no_wrap=True)
    clock = status.clock
    for worker in slowest_first(status)[:most]:
        own = [clock[shard] for shard in worker.shards if shard < len(clock)]
        table.add_row(
            Text(worker.name + (f" ×{worker.processes}" if worker.processes > 1 else "")),
            ranges(worker.shards) or "–",
            str(min(own)) if own else "–",
            str(worker.lag),
            str(worker.pushes),
            *[_percent(time_shares(worker))] * has_times,
            _now(worker),
            _duration(worker.silent_s if worker.state == "silent" else worker.activity_s),
        )
    if most is not None and len(status.workers) > most:
        table.add_row(f"… and {len(status.workers) - most} more")
    for worker in [worker for worker in status.left if worker.state == "died"][-_MOST_LEFT:]:
        died = f"died at {worker.work}" if worker.work else "died"
        ago = f"{timedelta(seconds=round(worker.activity_s))} ago"
        counts = "–", "–", "–", str(worker.pushes), *["–"] * has_times
        table.add_row(Text(worker.name), *counts, Text(died, style=_COLOURS["died"]), ago)
    return table


def _percent(shares: Sequence[float]) -> str:
    return f"{'/'.join(f'{100 * share:.0f}' for share in shares)} %" if shares else "–"


def _partitions(status: Status) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    table.add_column("server", no_wrap=True)
    for heading in ("parameters", "version", "in", "out"):
        table.add_column(heading, justify="right", no_wrap=True)
    table.add_column("state")
    for partition in status.partitions:
        table.add_row(
            Text(f"{partition.partition} {partition.address}".rstrip()),
            f"{partition.elements:,}",
            str(partition.version),
            _size(partition.bytes_received),
            _size(partition.bytes_sent),
            Text(partition.state, style=_COLOURS.get("ready", "") if partition.ready else "yellow"),
        )
    return table


def _now(worker: WorkerStatus) -> Text:
    """Return what a worker does, and why any of its pushes were refused."""
    kind = worker.activity if worker.state == "ready" else worker.state
    text = Text(activity(worker), style=_COLOURS.get(kind, ""))
    if worker.reasons:
        text.append(f"; refused: {_reasons(worker.reasons)}")
    return text


def _duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= _NOTABLE_S else ""


def _reasons(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {reason}" for reason, count in sorted(counts.items()))


def _waits(status: Status) -> list[RenderableType]:
    waits = [
        wait
        for wait in status.waiting_for
        if wait.since_s >= _NOTABLE_S and (not wait.worker or (wait.HasField("due_s") and wait.due_s < _SOON_S))
    ]
    lines: list[RenderableType] = [Text(wait.reason, style="yellow") for wait in waits[:_MOST_WAITS]]
    if len(waits) > _MOST_WAITS:
        lines.append(Text(f"… and {len(waits) - _MOST_WAITS} more", style="yellow"))
    return lines


def ranges(numbers: Sequence[int]) -> str:
    """Return ascending numbers as ranges, such as `0-3, 7`."""
    runs: list[list[int]] = []
    for number in numbers:
        if runs and number == runs[-1][1] + 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in runs)


def _size(count: float) -> str:
    for unit in ("B", "kB", "MB"):
        if count < 1000:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.3g} GB"
