"""Shows the trainings of `paramserver demo`: a line for each worker, which shows when it computed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from paramserver.lab.demo.regression import DemoResult, exact_line, print_demo
from paramserver.lab.demo.show import SCENE_S, SLOW_STEP_S, STEP_S, Draw, Frame, ModeResult, overlap, run_show

_SHADES = "·▒█"
#: Limits for the width of the time axis, in characters.
_NARROWEST, _WIDEST = 10, 80


def show_demo(workers: int, servers: int) -> None:
    """Run the trainings of the demo, and explain them on stdout."""
    console = Console(highlight=False)
    _print_introduction(console, workers, servers)
    _print_summary(console, *run_show(workers, servers, partial(stage, console)))


def _print_introduction(console: Console, workers: int, servers: int) -> None:
    """Say what a parameter server is, and what is about to happen."""
    who = "A server" if servers == 1 else f"{servers} servers"
    paragraphs = (
        "A parameter server trains one model on several computers. The server holds the parameters of the model, and "
        "each worker holds a part of the data. In every step, a worker gets the parameters, computes how they should "
        "change to fit its data better (the gradient), and sends this to the server.",
        f"Here, the model is a line, fitted to 1000 points. The exact solution is {_line(exact_line())}. "
        f"{who} and {workers} workers now start as processes on this computer, which takes a few seconds. A step takes "
        f"{STEP_S:g} s, but worker-{workers - 1} is slow and needs {SLOW_STEP_S:g} s.",
    )
    for text in paragraphs:
        console.print(Text(text))
        console.print()
    console.print("[green]█[/] a worker computes   [green]▒[/] it computes part of the time   [yellow]·[/] it waits")


def _print_summary(console: Console, modes: Sequence[ModeResult], last: DemoResult) -> None:
    """Compare the modes, and the last training with the exact solution."""
    console.print()
    console.print(Text(f"Each mode after {SCENE_S:g} s (a lower loss is better)", style="bold"))
    table = Table(box=None, padding=(0, 3, 0, 1), header_style="dim")
    table.add_column("mode")
    for heading in ("gradients computed", "loss", "fast workers waited"):
        table.add_column(heading, justify="right")
    for mode in modes:
        table.add_row(mode.mode, str(mode.gradients), f"{mode.loss:.4f}", f"{mode.waited:.0%} of the time")
    console.print(table)
    console.print()
    console.print(Text("Here, the slow worker kept its data. By default, sync moves data to the faster workers."))
    console.print()
    console.print(Text("The result after a worker was killed, compared with the exact solution", style="bold"))
    print_demo(last)
    console.print()
    console.print(Text("README.md shows how to train your own model. ps.plot(result) draws when each worker computed."))


@contextmanager
def stage(console: Console, text: str) -> Iterator[Draw]:
    """Print a text, and yield a function that draws frames in place.

    If the output is not a terminal, only the last frame is printed.
    """
    console.print()
    console.print(Text(text, style="bold"))
    with Live(Text(""), console=console, auto_refresh=False) as live:
        yield lambda frame: live.update(_picture(frame, console.width), refresh=True)
    if not console.is_terminal:
        console.print()


def _picture(frame: Frame, columns: int) -> Group:
    """Return a frame as text. `█` marks when a worker computed, and `·` when it waited."""
    # Room for the names, and for the longest note: "waits for" and a name.
    names = 2 * max(map(len, frame.computed), default=0) + 17
    width = max(_NARROWEST, min(_WIDEST, columns - names))
    table = Table.grid(padding=(0, 2, 0, 0))
    for name in frame.computed:
        table.add_row(f" {name}", _times(frame, name, width), _now(frame, name))
    line = "training has not started yet"
    if frame.theta:
        theta = {name: values.item() for name, values in frame.theta.items()}
        line = f"after {frame.status.seconds:.1f} s: {_line(theta)}"
    return Group(table, Text(f" {line}", style="dim"))


def _now(frame: Frame, name: str) -> str:
    """Return in a few words what a worker does."""
    status = frame.status
    if name in frame.died:
        return "killed"
    if status.state in ("statistics", "initialise"):
        return "reads its data"
    worker = next((worker for worker in status.workers if worker.name == name), None)
    if worker is None or not worker.activity:
        return ""
    if len(worker.shards) > 1:
        return f"has {len(worker.shards)} data parts"
    if worker.activity == "waits":
        return f"waits for {worker.waits_for[0]}" if worker.waits_for else "waits"
    return "computes"


def _times(frame: Frame, name: str, width: int) -> Text:
    """Return a worker's timeline, with one character for each slice of time."""
    now, until = frame.status.seconds, frame.died.get(name, frame.status.seconds)
    cell_s = max(now, frame.expected_s) / width
    text = Text()
    for start in (number * cell_s for number in range(width)):
        if start >= min(now, until):
            text.append(" ")
            continue
        share = overlap(frame.computed[name], start, start + cell_s) / (min(start + cell_s, now) - start)
        shade = round(min(share, 1.0) * (len(_SHADES) - 1))
        text.append(_SHADES[shade], style="green" if shade else "yellow")
    return text


def _line(theta: Mapping[str, float]) -> str:
    w, b = theta["w"], theta["b"]
    return f"y = {w:.3f} x {'-' if b < 0 else '+'} {abs(b):.3f}"
