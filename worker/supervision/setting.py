"""What the processes of all jobs on one worker have in common."""

from __future__ import annotations

import logging
import selectors
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from paramserver.models.loading.access import Access
from paramserver.system.processes import RUN_VARIABLE
from paramserver.worker.supervision.pipes import NOTICE
from paramserver.worker.supervision.reports import Reports

log = logging.getLogger(__name__)

T = TypeVar("T")


class CommandLine(NamedTuple):
    """The options that only `paramserver work` has."""

    #: All arguments, for the job process. None: the worker runs one script inside another program, and prints nothing.
    arguments: tuple[str, ...] | None = None
    accepts_code: bool = False
    is_site: bool = False
    has_shards: bool = False
    once: bool = False


@dataclass(frozen=True)
class Setting:
    """The options of a worker, see `WorkerSupervisor`, and its ways to read and to send output."""

    server: str
    name: str
    access: Access
    processes: int
    is_automatic: bool
    restarts: int
    key: str
    command_line: CommandLine
    pipes: selectors.BaseSelector
    reports: Reports

    @property
    def environment(self) -> dict[str, str]:
        """The variables that every process gets."""
        return {"PYTHONUNBUFFERED": "1"} | ({RUN_VARIABLE: self.key} if self.key else {})

    def log(self, text: str, level: int = logging.INFO) -> None:
        """Write a line to the log of `paramserver work`."""
        if self.command_line.arguments is not None:
            log.log(level, "%s", text)

    def notify(self, job_id: str, text: str) -> None:
        """Tell the worker's operator and the owner of a job, if there is a job."""
        if text:
            self.log(text, logging.WARNING)
        if job_id:
            self.reports.add(job_id, "", NOTICE, text.encode(errors="replace"))


def in_background(function: Callable[[], T]) -> Future[T]:
    """Call a function in a thread that does not keep the program from ending, unlike that of an executor."""
    future = Future[T]()

    def call() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=call, daemon=True).start()
    return future
