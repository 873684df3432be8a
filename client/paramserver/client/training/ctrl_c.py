"""Handles signals during training: Ctrl-C keeps the model, and SIGTERM leaves no files."""

from __future__ import annotations

import logging
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

#: The reason recorded for a job that Ctrl-C has stopped.
STOPPED = "stopped with Ctrl-C"

log = logging.getLogger(__name__)


class Terminated(KeyboardInterrupt):
    """The process received SIGTERM or SIGHUP, often from a scheduler that will start it again.

    Local processes are stopped, as after Ctrl-C, but the job of a running server continues.
    """

    def __init__(self, number: int) -> None:
        super().__init__(signal.Signals(number).name)
        self.number = number


class CtrlC:
    """A context manager in which the first Ctrl-C does not raise `KeyboardInterrupt`, but sets `is_pressed`.

    If the program has its own handler, as the `paramserver` commands do, that handler stays in place.

    Args:
        has_model: returns whether there is a model to keep. Without one, the first Ctrl-C raises.
    """

    def __init__(self, has_model: Callable[[], bool]) -> None:
        self._has_model = has_model
        self._is_installed = False
        self.is_pressed = False

    def __enter__(self) -> None:
        is_main = threading.current_thread() is threading.main_thread()
        self._is_installed = is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler
        if self._is_installed:
            signal.signal(signal.SIGINT, self._press)

    def __exit__(self, *_: object) -> None:
        if self._is_installed:
            signal.signal(signal.SIGINT, signal.default_int_handler)

    def _press(self, number: int, frame: FrameType | None) -> None:
        if self.is_pressed or not self._has_model():
            signal.default_int_handler(number, frame)
        self.is_pressed = True
        log.warning("Ctrl-C: training stops after this step and returns the model so far; press again to interrupt")


@contextmanager
def exit_on_sigterm() -> Iterator[None]:
    """Turn SIGTERM into `SystemExit`, so that the block can remove its temporary files."""
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        yield
        return
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
