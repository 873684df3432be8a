"""The worker's link to its servers: how fast it is, and whether a transfer is in progress."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence

import grpc

from paramserver.system.linux.progress import Meter, sockets
from paramserver.worker.exchange.stream import Stream

#: The probe sizes in bytes, 1 MB in total. A measurement stops early once it has used up `PROBE_BUDGET_S`.
PROBE_SIZES = tuple(16_000 << doublings for doublings in range(6))
PROBE_BUDGET_S = 0.3
#: Timeout for a single probe.
PROBE_TIMEOUT_S = 1.5
#: Timeout for the first request, which also establishes the connection.
CONNECT_TIMEOUT_S = 5.0


class Link:
    """Measures the network between a worker and its servers. With a Unix socket, there is nothing to measure."""

    def __init__(self) -> None:
        #: The upload bandwidth to the first server; 0 if unknown.
        self.bytes_per_s = 0.0
        self._streams: Sequence[Stream] = ()
        #: Detects transfers in progress; None without a network.
        self.meter: Meter | None = None

    async def attach(self, streams: Sequence[Stream]) -> None:
        """Watch new streams, and measure the speed unless it is known. Errors are left for the streams to report."""
        if not streams[0].ports:
            return
        self._streams = streams
        self.meter = Meter(self._descriptors, counts_sent=True)
        if not self.bytes_per_s:
            self.bytes_per_s = await measure(streams[0].probe)

    def _descriptors(self) -> list[int]:
        return [end.descriptor for end in sockets({port for stream in self._streams for port in stream.ports})]


async def measure(
    probe: Callable[[int, float], Awaitable[None]], clock: Callable[[], float] = time.perf_counter
) -> float:
    """Return the bytes per second of a link; 0 if the server does not answer. For `probe`, see `Stream.probe`.

    If the link is too slow for a payload, the result is an upper bound.
    """

    async def time_probe(size: int, timeout_s: float = PROBE_TIMEOUT_S) -> float:
        began = clock()
        await probe(size, timeout_s)
        return clock() - began

    async def time_transfer(size: int) -> float:
        elapsed_s = await time_probe(size, PROBE_TIMEOUT_S + round_trip_s)
        # Subtract the round-trip time, but keep at least a quarter of the total, because round trips are noisy.
        return max(elapsed_s - round_trip_s, elapsed_s / 4)

    size = 0
    total_s = 0.0
    try:
        await time_probe(0, CONNECT_TIMEOUT_S)
        round_trip_s = await time_probe(0)
        for size in PROBE_SIZES:
            last_s = await time_transfer(size)
            total_s += last_s
            if total_s > PROBE_BUDGET_S:
                # Measure once more: a rate-limited link lets an initial burst through at full speed, and that burst may
                # have included part of the last probe.
                size = max(1, min(size, round(size / last_s * PROBE_BUDGET_S / 2)))
                return size / await time_transfer(size)
    except grpc.RpcError as error:
        return size / PROBE_TIMEOUT_S if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED else 0.0
    return size / last_s
