"""A progress bar for a long pass in this process, such as the transfer of a large model."""

from __future__ import annotations

import time

from rich.console import Console, ConsoleOptions, RenderResult
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from paramserver.wire.job.reading import describe_reading
from paramserver.wire.progress import ReadProgress

#: Shorter passes are not drawn.
_DRAWN_AFTER_S = 0.5


class PassBar:
    """Observes passes, and draws the current one. It draws nothing between passes."""

    def __init__(self) -> None:
        self._progress: ReadProgress | None = None
        self._began_at = 0.0

    def observe(self, progress: ReadProgress) -> None:
        """Record the progress, which the next redraw shows."""
        if self._progress is None:
            self._began_at = time.monotonic()
        self._progress = None if progress.done_bytes == progress.total_bytes else progress

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        progress = self._progress
        if progress is not None and time.monotonic() >= self._began_at + _DRAWN_AFTER_S:
            grid = Table.grid(padding=(0, 1))
            bar = ProgressBar(total=progress.total_bytes, completed=progress.done_bytes, width=30)
            grid.add_row(bar, Text(describe_reading(*progress)))
            yield grid
