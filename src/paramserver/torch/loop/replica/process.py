"""The process in which a script calls `join`: how it was started, what it has read, and starting it again.

`paramserver.torch` imports this module at once, because the script may change its folder or its arguments before it
calls `join`.
"""

from __future__ import annotations

import atexit
import json
import logging
import os
import sys
import traceback
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

from paramserver.system.processes import kill, replace_process
from paramserver.wire.child_process import JOB_VARIABLE, RESTART_EXIT_STATUS
from paramserver.wire.logs import NOTICE_PREFIX

#: What this process has learnt about each of its loops before it started again, as JSON; see `start_again`.
_LEARNT_VARIABLE = "PARAMSERVER_LEARNT"

#: If a worker has started this process, this is the module from `worker.supervision.startup`.
_startup = sys.modules.get("sitecustomize")

STARTED_IN = Path(getattr(_startup, "STARTED_IN", None) or Path.cwd())
STARTED_AT: float = getattr(_startup, "STARTED_AT", 0.0)

#: Empty unless a worker has started this process.
JOB_ID = os.environ.get(JOB_VARIABLE, "")

learnt: dict[str, dict[str, Any]] = json.loads(os.environ.pop(_LEARNT_VARIABLE, "{}"))

#: The files that this process has opened; see `sitecustomize`.
opened: dict[str, str] = getattr(_startup, "opened", {})
rewritable: dict[str, float] = getattr(_startup, "rewritable", {})
named: dict[str, str] = getattr(_startup, "named", {})

#: Whether this process has skipped steps that the run had taken before it started.
has_skipped = False

#: The real standard output while it is hidden.
_stdout: list[int] = []


def script_file() -> Path | None:
    """Return the main file of this program; None in a notebook or at the prompt."""
    name = getattr(sys.modules["__main__"], "__file__", None)
    return None if name is None or "ipykernel" in sys.modules else Path(STARTED_IN, name)


def arguments() -> list[str]:
    """Return the arguments of the script, without the one that torchrun may add."""
    return [each for each in _ARGUMENTS if not each.startswith(("--local-rank=", "--local_rank="))]


def launch(*options: str) -> NoReturn:
    """Replace this process with `paramserver launch`, which runs the script under a worker."""
    module = getattr(sys.modules["__main__"].__spec__, "name", "").removesuffix(".__main__")
    script = ["-m", module] if module else [os.path.relpath(script_file() or "", STARTED_IN)]
    _replace([sys.executable, "-m", "paramserver.cli", "launch", "--processes", "1", *options, *script, *arguments()])


def start_again(loop: int, facts: dict[str, Any]) -> NoReturn:
    """Run the script again in this process, which then knows more about one of its loops.

    The output that it has printed before that loop is not repeated.
    """
    show_output()
    os.environ[_LEARNT_VARIABLE] = json.dumps({**learnt, str(loop): learnt.get(str(loop), {}) | facts})
    _replace([sys.executable, *sys.orig_argv[1:]])


def _replace(command: list[str]) -> NoReturn:
    _flush()
    os.chdir(STARTED_IN)
    replace_process(command)


def end() -> NoReturn:
    """End at once, and let the worker start a new process. The script's own clean-up might save a stale model."""
    _exit(RESTART_EXIT_STATUS)


def fail(error: BaseException) -> None:
    """Report an error that cannot be raised in the script, and make sure that the process ends with status 1.

    A process of a worker ends at once. Any other program is not ours to end, and continues.
    """
    traceback.print_exception(error)
    if JOB_ID:
        _exit(1)
    if script_file() is not None:
        atexit.register(_exit, 1)


def _exit(status: int) -> NoReturn:
    _flush()
    os._exit(status)


def hide_output() -> None:
    """Discard the standard output until `show_output`."""
    _flush()
    _stdout.append(os.dup(1))
    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), 1)


def show_output() -> None:
    """Undo `hide_output`, if it was called."""
    while _stdout:
        _flush()
        os.dup2(_stdout[-1], 1)
        os.close(_stdout.pop())


def _flush() -> None:
    sys.stdout.flush()
    sys.stderr.flush()


@cache
def report_to_worker() -> None:
    """Mark this package's warnings, which the worker shows once for all processes, and watch for dead loaders."""
    handler = logging.StreamHandler(sys.__stderr__)
    logger = logging.getLogger("paramserver")
    previous_hook = sys.excepthook
    handler.setFormatter(logging.Formatter(f"{NOTICE_PREFIX}%(message)s"))
    handler.setLevel(logging.WARNING)
    logger.addHandler(handler)
    # Do not propagate, or a script that configures logging would show each warning twice.
    logger.propagate = False

    def hook(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
        # Match the message: PyTorch raises this error at any point in the script, and has no exception class for it.
        if kind is RuntimeError and str(error).startswith("DataLoader worker (pid"):
            logger.warning("%s", str(error).partition("\n")[0].strip())
            kill(os.getpid())
        if has_skipped and issubclass(kind, NameError | ZeroDivisionError | IndexError):
            error.add_note(
                f"{NOTICE_PREFIX}this process has skipped the steps that were already done, so it lacks the variables "
                "that they set. Keep such values in Variables, and pass those to join"
            )
        previous_hook(kind, error, frames)

    sys.excepthook = hook


# Copied at import time, because the script may change `sys.argv`.
_ARGUMENTS = sys.argv[1:]
if learnt:
    hide_output()
