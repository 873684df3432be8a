"""Waits for processes, and stops them."""

from __future__ import annotations

import math
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from paramserver.system.processes import PYTHON_START_TIMEOUT_S
from paramserver.system.supervisor import Supervised

#: How long a process may take to start.
START_TIMEOUT_S = PYTHON_START_TIMEOUT_S
#: Time between SIGTERM and SIGKILL.
STOP_GRACE_S = 5.0

_POLL_INTERVAL_S = 0.01


def stop_processes(*groups: Sequence[Supervised], grace_s: float | None = None) -> None:
    """Stop one group after the other with SIGTERM and, after `grace_s` seconds or Ctrl-C, with SIGKILL.

    The default is `STOP_GRACE_S`.
    """
    try:
        for group in groups:
            for member in group:
                member.process.terminate()
            deadline = time.monotonic() + (grace_s or STOP_GRACE_S)
            for member in group:
                with suppress(subprocess.TimeoutExpired):
                    member.process.wait(max(0.0, deadline - time.monotonic()))
                member.process.kill()
    finally:
        processes = [member.process for group in groups for member in group]
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()


def wait_until(
    is_done: Callable[[], bool], check: Callable[[], None] = lambda: None, timeout_s: float = math.inf
) -> bool:
    """Wait until `is_done` returns True, and return whether it did in time. `check` may raise to stop waiting."""
    deadline = time.monotonic() + timeout_s
    while not is_done():
        if time.monotonic() > deadline:
            return False
        check()
        time.sleep(_POLL_INTERVAL_S)
    return True
