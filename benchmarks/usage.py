"""What a running process has used so far, on Linux."""

from __future__ import annotations

import time
from pathlib import Path


def processor_s(pid: int) -> float:
    """Return the processor time of all threads of a process."""
    # Linux derives the id of a process's clock from its pid. /proc would count only in steps of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def private_bytes(pid: int) -> int:
    """Return the memory of a process, without shared memory and mapped files."""
    lines = Path(f"/proc/{pid}/status").read_text(encoding="utf-8").splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith("RssAnon:"))
