"""Passes packets between two tap devices, late, until its input is closed: `delay.py SECONDS TAP TAP`.

Many kernels of virtual machines lack `tc netem`.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque

#: From linux/if_tun.h. With offloads, one packet has up to 64 KiB, so Python is fast enough.
_SET_INTERFACE, _SET_OFFLOAD, _TAP_WITH_HEADER, _CHECKSUM_AND_SEGMENTS = 0x400454CA, 0x400454D0, 0x5002, 7


def open_tap(name: str) -> int:
    """Return a descriptor of a device."""
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, _SET_INTERFACE, struct.pack("16sH22x", name.encode(), _TAP_WITH_HEADER))
    fcntl.ioctl(tap, _SET_OFFLOAD, _CHECKSUM_AND_SEGMENTS)
    return tap


def main() -> None:
    """Pass packets on."""
    delay_s, (one, other) = float(sys.argv[1]), map(open_tap, sys.argv[2:])
    packets = deque[tuple[float, int, bytes]]()
    print("ready", flush=True)
    while True:
        timeout_s = max(0.0, packets[0][0] - time.monotonic()) if packets else None
        for source in select.select([0, one, other], [], [], timeout_s)[0]:
            if source == 0:
                return
            packets.append((time.monotonic() + delay_s, other if source == one else one, os.read(source, 70_000)))
        while packets and packets[0][0] <= time.monotonic():
            os.write(*packets.popleft()[1:])


if __name__ == "__main__":
    main()
