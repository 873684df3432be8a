"""Shows the data and the progress of a job on stderr: a live view on a terminal, otherwise lines of text."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from paramserver.client.connection.updates import Update
from paramserver.client.progress.terminal import PlainLines, Progress
from paramserver.wire.progress import ProgressLines, observing
from paramserver.wire.statistics.notes import START_NOTE_PREFIX


@contextmanager
def progress_on_stderr(server: str | None = None, is_live: bool = True, is_verbose: bool = False) -> Iterator[Progress]:
    """Yield a function that shows updates, until the block ends.

    `server` is the address of a running server. If it lacks workers, the view says how to start one.
    Without `is_live`, a terminal also gets lines of text. `is_verbose` adds details to the live view.
    """
    if is_live and sys.stderr.isatty():
        from rich.console import Console

        from paramserver.client.progress.live import live_view

        with live_view(Console(stderr=True), server or "", is_verbose) as live, observing(live.bar.observe):
            yield WithNotes(live.show)
    else:
        with reading_on_stderr():
            yield WithNotes(PlainLines(server=server or "").show)


@contextmanager
def transfers_on_stderr() -> Iterator[None]:
    """Show the progress of long transfers: as a bar on a terminal, otherwise as lines of text."""
    if not sys.stderr.isatty():
        with reading_on_stderr():
            yield
        return
    from rich.console import Console
    from rich.live import Live

    from paramserver.client.progress.bar import PassBar

    bar = PassBar()
    with Live(bar, console=Console(stderr=True), transient=True, redirect_stdout=False), observing(bar.observe):
        yield


def reading_on_stderr() -> AbstractContextManager[None]:
    """Show the progress of long reads in this process, during which a job sends no updates."""
    return observing(ProgressLines(lambda line: print(line, file=sys.stderr, flush=True)))


class WithNotes:
    """Wraps a view to also print a description of the data and the notes about it. Otherwise, the notes are logged."""

    def __init__(self, show: Progress) -> None:
        self._show = show
        #: Number of notes in the dataset statistics, and the lines that were printed.
        self._note_count = -1
        self._printed_lines: set[str] = set()

    def __call__(self, update: Update) -> None:
        """Show an update."""
        stats = update.status.stats
        if update.status.HasField("stats") and len(stats.notes) > self._note_count:
            # Imported late, because it loads pyarrow, which most commands do not need.
            from paramserver.tabular.training_data import TrainingData

            self._note_count = len(stats.notes)
            data = TrainingData.of(update.status)
            for line in (str(data), *map(_note_line, data.notes)):
                if line not in self._printed_lines:
                    self._printed_lines.add(line)
                    print(line, file=sys.stderr, flush=True)
        self._show(update)


def _note_line(note: str) -> str:
    return note if note.startswith(START_NOTE_PREFIX) else f"warning: {note}"
