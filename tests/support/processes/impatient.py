"""`python -m tests.support.processes.impatient PART …`: a server or worker with few descriptors that sends pings often.

Tests of idle connections would otherwise take half a minute, or need thousands of connections.
"""

from __future__ import annotations

import resource
import runpy
import sys

from paramserver.wire.transport import pings

#: Maximum number of files and connections.
DESCRIPTORS = 256

if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS))
    pings.PING_INTERVAL_S = 0.5
    del sys.argv[0]
    runpy.run_module(f"paramserver.{sys.argv[0]}", run_name="__main__", alter_sys=True)
