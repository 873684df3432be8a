"""Child processes on Windows, which has no signals between processes.

Each child is in a job object that only its parent has open, so Windows kills the child and all its descendants when
the parent ends. A named event stands in for SIGTERM, see `parent_death`.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import _winapi
import ctypes
import msvcrt
import os
import secrets
import selectors
import shutil
import struct
import subprocess
import time
import weakref
from collections.abc import Mapping, Sequence
from ctypes.wintypes import HANDLE
from typing import Any

from paramserver.system.parent_death import EVENT_VARIABLE

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel.CreateJobObjectW.restype = _kernel.CreateEventW.restype = HANDLE

#: A 64-bit JOBOBJECT_EXTENDED_LIMIT_INFORMATION with the flag JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE.
_KILL_ON_CLOSE = struct.pack("=16xI124x", 0x2000)
#: The information class JobObjectExtendedLimitInformation.
_EXTENDED_LIMITS = 9

_SIGKILL = 9
_SIGSEGV = 11
_SIGTERM = 15
_ACCESS_VIOLATION = 0xC0000005

_POLL_INTERVAL_S = 0.005


class Child(subprocess.Popen[bytes]):
    """A process whose `terminate`, `kill` and `returncode` behave as on other systems, as far as possible.

    The Task Manager and `taskkill` end a process with exit status 1, which cannot be told from an error of its own.
    """

    def __init__(
        self,
        command: Sequence[str],
        handles_sigterm: bool,
        env: Mapping[str, str],
        pass_fds: Sequence[int] = (),
        **options: Any,
    ) -> None:
        environment = dict(env)
        program = shutil.which(command[0]) or command[0]
        if command[0] == sys.executable and sys.prefix != sys.base_prefix:
            # Run the base interpreter directly: a virtual environment's python.exe would start it as a separate
            # process.
            program = vars(sys)["_base_executable"]
            environment["__PYVENV_LAUNCHER__"] = sys.executable
        self._job = self._owned(_kernel.CreateJobObjectW(None, None))
        _check_result(_kernel.SetInformationJobObject(self._job, _EXTENDED_LIMITS, _KILL_ON_CLOSE, len(_KILL_ON_CLOSE)))
        self._event = None
        if handles_sigterm:
            name = environment[EVENT_VARIABLE] = f"paramserver-{secrets.token_hex(16)}"
            self._event = self._owned(_kernel.CreateEventW(None, True, False, name))
        for handle in pass_fds:
            os.set_handle_inheritable(handle, True)
        inherited = subprocess.STARTUPINFO(lpAttributeList={"handle_list": [*pass_fds]})
        super().__init__([program, *command[1:]], env=environment, startupinfo=inherited, **options)
        # This fails if the process has ended already.
        if not _kernel.AssignProcessToJobObject(self._job, HANDLE(vars(self)["_handle"])) and self.poll() is None:
            super().terminate()
            raise ctypes.WinError(ctypes.get_last_error())

    def _owned(self, handle: int) -> HANDLE:
        weakref.finalize(self, _winapi.CloseHandle, _check_result(handle)).atexit = False
        return HANDLE(handle)

    @property
    def returncode(self) -> int | None:
        """The exit status; minus the number of a signal if the process has crashed or was killed."""
        if self._status in (_SIGKILL, _SIGTERM):
            return -self._status
        if self._status is not None and self._status >= 1 << 31:
            return -_SIGSEGV if self._status == _ACCESS_VIOLATION else -_SIGKILL
        return self._status

    @returncode.setter
    def returncode(self, status: int | None) -> None:
        self._status = status

    def terminate(self) -> None:
        """Ask the process to end."""
        if self._event is None:
            self.kill()
        else:
            _kernel.SetEvent(self._event)

    def kill(self) -> None:
        """End the process and its descendants at once."""
        _kernel.TerminateJobObject(self._job, _SIGKILL)


class PipeSelector(selectors.SelectSelector):
    """Polls pipes for output, since `select` accepts only sockets."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Return the pipes that have output or are closed."""
        deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
        while True:
            ready = [(key, selectors.EVENT_READ) for key in self.get_map().values() if _can_read(key.fd)]
            if ready or time.monotonic() >= deadline:
                return ready
            time.sleep(_POLL_INTERVAL_S)


def _can_read(descriptor: int) -> bool:
    try:
        return bool(_winapi.PeekNamedPipe(msvcrt.get_osfhandle(descriptor))[0])
    except BrokenPipeError:
        return True


def _check_result(result: int) -> int:
    if not result:
        raise ctypes.WinError(ctypes.get_last_error())
    return result
