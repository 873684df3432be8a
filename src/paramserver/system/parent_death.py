"""Runs a module in a process that is killed with its parent: `python -P parent_death.py PARENT_PID MODULE [ARG …]`.

With `--` instead of the module, the arguments are a command, which replaces this program.

The file is run by its path and imports nothing from the package, so only what the module needs is loaded. With -P, a
file named queue.py in this folder or the working directory does not hide the standard module.
"""

from __future__ import annotations

import ctypes
import os
import runpy
import signal
import sys
import threading
import time
from contextlib import suppress
from typing import NoReturn

#: From linux/prctl.h: sets the signal that the kernel sends when the parent ends.
PR_SET_PDEATHSIG = 1

#: On Windows, this variable names the event with which the parent asks this process to end.
EVENT_VARIABLE = "PARAMSERVER_END_EVENT"

_POLL_INTERVAL_S = 0.1
_PARENT_ENDED = "the parent process has ended"

if sys.platform == "win32":

    def _exit_with_parent(_parent: int) -> None:
        """Turn the parent's event into SIGTERM. The parent has arranged the kill, see `windows.children`."""
        import _winapi

        open_event = ctypes.WinDLL("kernel32").OpenEventW
        open_event.restype = ctypes.c_void_p
        if not (event := open_event(_winapi.SYNCHRONIZE, False, os.environ.pop(EVENT_VARIABLE))):
            sys.exit(_PARENT_ENDED)

        def wait() -> None:
            _winapi.WaitForSingleObject(event, _winapi.INFINITE)
            signal.raise_signal(signal.SIGTERM)

        threading.Thread(target=wait, name="parent", daemon=True).start()

elif sys.platform == "linux":

    def _exit_with_parent(parent: int) -> None:
        if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL) != 0:
            sys.exit(f"prctl: {os.strerror(ctypes.get_errno())}")
        # If the parent ended before the prctl call, the signal would never come.
        if os.getppid() != parent:
            sys.exit(_PARENT_ENDED)

else:

    def _exit_with_parent(parent: int) -> None:
        def watch() -> None:
            while os.getppid() == parent:
                time.sleep(_POLL_INTERVAL_S)
            # Kill the whole process group, which this process leads and which includes the command.
            os.killpg(os.getpid(), signal.SIGKILL)

        threading.Thread(target=watch, name="parent", daemon=True).start()


def _run_command(command: list[str]) -> NoReturn:
    if sys.platform == "linux":
        os.execvp(command[0], command)
    # Run the command as a child and mirror its exit status, because the thread that watches the parent would not
    # survive `exec`.
    import subprocess

    child = subprocess.Popen(command)
    signal.signal(signal.SIGTERM, lambda *_: child.terminate())
    if (status := child.wait()) < 0:
        # SIGKILL has no handler to reset.
        with suppress(OSError):
            signal.signal(-status, signal.SIG_DFL)
        signal.raise_signal(-status)
    sys.exit(status)


def main() -> None:
    """Arrange to be killed when the parent exits, then run the module."""
    parent = int(sys.argv[1])
    module = sys.argv[2]
    _exit_with_parent(parent)
    if module == "--":
        _run_command(sys.argv[3:])
    sys.argv[:] = [module, *sys.argv[3:]]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
