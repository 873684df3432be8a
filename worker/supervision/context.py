"""What the processes of all jobs on one worker have in common."""

from __future__ import annotations

import logging
import selectors
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import TypeVar

from paramserver.system.processes import RUN_VARIABLE
from paramserver.worker.options import WorkerOptions
from paramserver.worker.supervision.pipes import NOTICE
from paramserver.worker.supervision.reports import Reports

log = logging.getLogger(__name__)

T = TypeVar("T")


@dataclass(frozen=True)
class WorkerContext:
    """A worker's options, the pipes from its child processes, and its reporting channel to the server."""

    options: WorkerOptions
    #: The key of the run; empty for the user's key.
    key: str
    #: Whether the worker runs one script inside another program. It then logs nothing.
    is_embedded: bool
    pipes: selectors.BaseSelector
    reports: Reports

    @property
    def environment(self) -> dict[str, str]:
        """The variables that every process gets."""
        return {"PYTHONUNBUFFERED": "1"} | ({RUN_VARIABLE: self.key} if self.key else {})

    def log(self, text: str, level: int = logging.INFO) -> None:
        """Write a line to the log of `paramserver work`."""
        if not self.is_embedded:
            log.log(level, "%s", text)

    def notify(self, job_id: str, text: str) -> None:
        """Tell the worker's operator and the owner of a job, if there is a job."""
        if text:
            self.log(text, logging.WARNING)
        if job_id:
            self.reports.add(job_id, "", NOTICE, text.encode(errors="replace"))


def in_background(function: Callable[[], T]) -> Future[T]:
    """Call a function in a daemon thread. An executor's thread would keep the program from exiting."""
    future = Future[T]()

    def call() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=call, daemon=True).start()
    return future
