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

#: From linux/prctl.h: sets the signal that the kernel sends when the parent ends.
PR_SET_PDEATHSIG = 1


def main() -> None:
    """Ask to receive SIGKILL when the parent exits, then run the module."""
    parent, module = int(sys.argv[1]), sys.argv[2]
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL) != 0:
        sys.exit(f"prctl: {os.strerror(ctypes.get_errno())}")
    # If the parent ended before the prctl call, the signal would never come.
    if os.getppid() != parent:
        sys.exit("the parent process has ended")
    if module == "--":
        os.execvp(sys.argv[3], sys.argv[3:])
    sys.argv[:] = [module, *sys.argv[3:]]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
