"""Keeps a file that is loaded for its model or data from starting a run.

A file may define a model and also call `train`. Loading this file for its model must not start another run, whose
workers would load the file again. So `train` and the like call `check_may_start` first. If a file is being loaded, the
check stops its execution, and the worker uses what the file has defined so far.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from paramserver.system.signals import SignalGuard
from paramserver.wire.errors import RequestError

MAIN_GUARD_ADVICE = 'put code that starts something under `if __name__ == "__main__":`'

#: While one of the user's files is being loaded: the calls that were refused since then.
_refused_calls: ContextVar[list[str]] = ContextVar("refused")
#: Number of open `only_the_main_thread_starts` blocks.
_main_thread_blocks = 0


class OnlyLoaded(SystemExit):
    """Ends the execution of a file. `except Exception` does not catch it, and a thread ends silently."""


class StrayCall(RequestError):
    """A thread that a loaded file has started wants to start something."""


def check_may_start(call: str) -> None:
    """Stop a file that is only being loaded from starting anything; `call` names the function, such as "train()".

    Raises:
        RequestError: if a thread started by such a file makes the call.
    """
    if (refused := _refused_calls.get(None)) is not None:
        refused.append(call)
        raise OnlyLoaded(call)
    if _main_thread_blocks and threading.current_thread() is not threading.main_thread():
        raise StrayCall(f"{call} was called by a file that was loaded for its model or data: {MAIN_GUARD_ADVICE}")


@contextmanager
def only_the_main_thread_starts() -> Iterator[None]:
    """Refuse calls from non-main threads in this block: in a worker, such calls can only come from a loaded file."""
    global _main_thread_blocks
    _main_thread_blocks += 1
    try:
        yield
    finally:
        _main_thread_blocks -= 1


@contextmanager
def loading_file() -> Iterator[list[str]]:
    """Mark a block that loads a file, which must not start anything. Yield the list of refused calls."""
    token = _refused_calls.set([])
    try:
        # Without the guard, `sys.exit` in a signal handler would look as if the file itself had exited.
        with SignalGuard().installed():
            yield _refused_calls.get()
    finally:
        _refused_calls.reset(token)
