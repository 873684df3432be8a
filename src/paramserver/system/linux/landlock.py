"""Lets a child process write only in some folders. It needs no privileges, and also binds native code.

Source: Documentation/userspace-api/landlock.rst in Linux. Landlock exists since version 5.13.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

#: The numbers of the system calls, which are equal on x86 and Arm.
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_ASK_FOR_VERSION = 1
_RULE_PATH_BENEATH = 1
_PR_SET_NO_NEW_PRIVS = 38

#: Writing to a file is bit 1. Bits 4 to 12 remove and create entries of each kind.
_WRITE = 0b1_1111_1111_0010
#: Moving a file to another folder, since version 2 of Landlock.
_REFER = 1 << 13
#: Truncating a file without opening it, since version 3.
_TRUNCATE = 1 << 14

_libc: Any = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None


def version() -> int:
    """Return the version of Landlock; 0 if this system does not offer it."""
    try:
        return 0 if _libc is None else _call(_CREATE_RULESET, None, 0, _ASK_FOR_VERSION)
    except OSError:
        return 0


@contextmanager
def writing_only_in(folders: Iterable[Path]) -> Iterator[dict[str, Any]]:
    """Yield options for `Popen`. The child and the processes that it starts can also use devices and shared memory.

    Raises:
        OSError: if a folder does not exist, or the system does not offer Landlock.
    """
    rights = _WRITE
    if version() >= 2:
        rights |= _REFER
    if version() >= 3:
        rights |= _TRUNCATE
    ruleset = _call(_CREATE_RULESET, struct.pack("=Q", rights), 8, 0)

    def restrict() -> None:
        _libc.prctl(*map(ctypes.c_long, (_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)))
        _call(_RESTRICT_SELF, ruleset, 0)

    try:
        for folder in (*folders, Path("/dev"), Path("/proc")):
            descriptor = os.open(folder, os.O_RDONLY)
            try:
                _call(_ADD_RULE, ruleset, _RULE_PATH_BENEATH, struct.pack("=Qi", rights, descriptor), 0)
            finally:
                os.close(descriptor)
        yield {"preexec_fn": restrict}
    finally:
        os.close(ruleset)


def _call(*arguments: int | bytes | None) -> int:
    result: int = _libc.syscall(*(ctypes.c_long(each) if isinstance(each, int) else each for each in arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), f"Landlock: {os.strerror(ctypes.get_errno())}")
    return result
