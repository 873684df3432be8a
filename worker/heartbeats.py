"""Tells the server that the worker is alive. A worker that misses about three heartbeats loses its leases."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from contextvars import copy_context
from typing import TypeVar

from paramserver.system.linux.progress import Meter
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.data.reading_monitor import ReadingMonitor
from paramserver.worker.exchange.stream import Stream, start_task

T = TypeVar("T")

#: The thread checks at least this often whether a heartbeat is due, since the interval may shrink meanwhile.
CHECK_INTERVAL_S = 0.2

#: Heartbeat interval during a transfer. It is short because the server may have lowered the regular interval in a
#: message that is queued behind θ.
TRANSFER_HEARTBEAT_INTERVAL_S = 0.25


class Heartbeats:
    """Sends a heartbeat on a stream whenever nothing else was sent for half the interval.

    Normally the event loop sends them. While a model step blocks the loop (see `run_step`), a thread takes over the
    stream and sends them instead. If `meter` shows that tensors are travelling, heartbeats say so. They also carry
    the progress of `reading`.
    """

    def __init__(self, stream: Stream, meter: Meter | None = None, reading: ReadingMonitor | None = None) -> None:
        self._stream = stream
        self._meter = meter
        self._reading = reading or ReadingMonitor()
        #: How long the worker may be silent before a heartbeat is due. None without a job, when the server expects no
        #: heartbeats.
        self._max_silence_s: float | None = None
        self._changed = asyncio.Event()
        #: Held by the current user of the stream: the event loop, or the thread while the loop runs a step.
        self._stream_lock = threading.Lock()
        self._stream_lock.acquire()
        self._thread: threading.Thread | None = None
        self._ended = threading.Event()

    def set_interval(self, interval_s: float | None) -> None:
        """Send heartbeats at least this often from now on; None: send none."""
        self._max_silence_s = None if interval_s is None else interval_s / 2
        self._changed.set()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Send heartbeats in a background task until the block ends."""
        task = start_task(self.run())
        try:
            yield
        finally:
            task.cancel()

    async def run(self) -> None:
        """Send heartbeats until cancelled."""
        try:
            while True:
                self._changed.clear()
                pause_s = self._max_silence_s
                if pause_s is not None and (self._meter is not None or self._reading.is_reading):
                    pause_s = min(pause_s, TRANSFER_HEARTBEAT_INTERVAL_S)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(pause_s):
                        await self._changed.wait()
                    continue
                is_transferring = self._is_transferring()
                reading = self._reading.pop_report()
                if is_transferring or reading is not None or self._is_due():
                    heartbeat = pb.Heartbeat(transfers=is_transferring, reading=reading)
                    await self._stream.send(pb.TrainRequest(heartbeat=heartbeat))
        finally:
            self._ended.set()

    @property
    def can_run_steps(self) -> bool:
        """Whether `run_step` may be called: a thread can send only on a data channel."""
        return self._stream.uses_data_channel

    def run_step(self, step: Callable[[], T]) -> T:
        """Run a step that is probably short directly in the event loop, which saves a thread switch.

        Heartbeats continue even if it takes long.
        """
        if self._thread is None:
            self._thread = threading.Thread(target=self._run_thread, name="heartbeats", daemon=True)
            self._thread.start()
        # Send here too: the event loop might not run between steps, and the thread can sleep through short ones.
        self._send_if_due()
        self._stream_lock.release()
        try:
            # As in a thread, settings such as `np.seterr` must not outlast the step.
            return copy_context().run(step)
        finally:
            self._stream_lock.acquire()

    def _run_thread(self) -> None:
        while not self._ended.wait(min(CHECK_INTERVAL_S, self._max_silence_s or CHECK_INTERVAL_S)):
            if self._stream_lock.acquire(blocking=False):
                try:
                    self._send_if_due()
                finally:
                    self._stream_lock.release()

    def _send_if_due(self) -> None:
        if self._is_due():
            self._stream.send_soon(pb.TrainRequest(heartbeat=pb.Heartbeat()))

    def _is_transferring(self) -> bool:
        is_quiet = time.monotonic() - self._stream.last_sent >= TRANSFER_HEARTBEAT_INTERVAL_S or self._is_due()
        return is_quiet and self._meter is not None and self._meter.has_moved()

    def _is_due(self) -> bool:
        return self._max_silence_s is not None and time.monotonic() - self._stream.last_sent > self._max_silence_s
