"""The worker's connection to the server. No method waits for an answer, since the pipes must be read meanwhile."""

from __future__ import annotations

import logging
import time
from collections import deque
from itertools import takewhile
from typing import Any

import grpc

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import WorkerServiceStub
from paramserver.wire.errors import Busy, ParamserverError, RequestError, Unreachable, from_rpc_error
from paramserver.wire.transport.address import addresses_of
from paramserver.wire.transport.grpc_channels import KEEPALIVE_OPTIONS, open_channel

log = logging.getLogger(__name__)

#: Maximum size of the output buffered for the server. Beyond this, the oldest output is dropped.
_MAX_UNSENT_BYTES = 1 << 21

#: Memory that a piece of output needs besides its data.
_PIECE_OVERHEAD_BYTES = 256

#: Pause after a report that got no answer.
_RETRY_DELAY_S = 0.25

#: Timeout of a report, long enough for the largest one on a slow link. Pings detect a lost server sooner.
_REPORT_TIMEOUT_S = 120.0


class Reports:
    """Sends one report at a time, with the output that the server has not acknowledged."""

    def __init__(self, server: str, worker: str) -> None:
        self._server = server
        self._worker = worker
        #: The address of the last connection.
        self._address = ""
        self._channel: grpc.Channel | None = None
        #: The call that waits for its answer; None if there is none.
        self._call: Any = None
        self._request = pb.ReportRequest()
        self._due_at = 0.0
        #: Pieces of output with the ids of their jobs, the oldest first.
        self.unsent: deque[tuple[str, pb.Output]] = deque()
        self._unsent_bytes = 0
        # Start the sequence numbers from the clock, so that they keep increasing if the worker restarts.
        self._number = time.time_ns() // 1000
        self._sent_at = time.monotonic()
        #: Why the last report got no answer; None if it got one.
        self.error: ParamserverError | None = None

    def add(self, job_id: str, stream: pb.Output.Stream, data: bytes) -> None:
        """Send output with the next report."""
        if data:
            self._number += 1
            self.unsent.append((job_id, pb.Output(number=self._number, stream=stream, data=data)))
            self._unsent_bytes += len(data) + _PIECE_OVERHEAD_BYTES
            while self._unsent_bytes > _MAX_UNSENT_BYTES:
                self._drop_oldest()

    def _drop_oldest(self) -> None:
        self._unsent_bytes -= len(self.unsent.popleft()[1].data) + _PIECE_OVERHEAD_BYTES

    def send_soon(self) -> None:
        """Send the next report without a pause, unless the server is unreachable."""
        if self.error is None:
            self._due_at = 0.0

    @property
    def is_waiting(self) -> bool:
        """Whether an answer is expected at any moment."""
        return self._call is not None and time.monotonic() < self._sent_at + _RETRY_DELAY_S

    @property
    def is_full(self) -> bool:
        """Whether to apply backpressure to the process, instead of dropping output that the server would accept."""
        return self._unsent_bytes > _MAX_UNSENT_BYTES // 2 and self.error is None and self._call is not None

    def exchange(self, job_id: str) -> tuple[str, pb.ReportResponse] | None:
        """Report on a job if that is due. Return the job of the last report and its answer, once that has arrived."""
        now = time.monotonic()
        try:
            if self._call is not None and self._call.done():
                return self._request.job_id, self._receive()
            if self._call is None and (now >= self._due_at or (self.error is None and self._is_behind)):
                self._sent_at = now
                self._due_at = float("inf")
                self._send(job_id)
        except (grpc.RpcError, Unreachable) as error:
            previous_error = str(self.error)
            self.error = error if isinstance(error, Unreachable) else from_rpc_error(error, self._address)
            if type(self.error) in (Busy, RequestError) and str(self.error) != previous_error:
                log.warning("the server refuses this worker's reports: %s", self.error)
            self._due_at = now + _RETRY_DELAY_S
            # Reconnect next time, because the server may come back with a different address or key.
            self.close()
        return None

    @property
    def _is_behind(self) -> bool:
        return self._unsent_bytes > _MAX_UNSENT_BYTES // 8

    def _send(self, job_id: str) -> None:
        if self._channel is None:
            self._address = addresses_of(self._server)[0]
            self._channel = open_channel(self._address, (*KEEPALIVE_OPTIONS, ("grpc.use_local_subchannel_pool", 1)))
        if self.unsent and self.unsent[0][0] != job_id:
            job_id = self.unsent[0][0]
            self._due_at = 0.0
        request = pb.ReportRequest(worker=self._worker, job_id=job_id)
        request.output.extend(output for _, output in takewhile(lambda each: each[0] == job_id, self.unsent))
        stub = WorkerServiceStub(self._channel)  # type: ignore[no-untyped-call]
        self._request = request
        self._call = stub.Report.future(request, timeout=_REPORT_TIMEOUT_S)

    def _receive(self) -> pb.ReportResponse:
        response: pb.ReportResponse = self._call.result()
        self._call = None
        self.error = None
        self._due_at = min(self._due_at, time.monotonic() + response.pause_s)
        while self.unsent and self._request.output and self.unsent[0][1].number <= self._request.output[-1].number:
            self._drop_oldest()
        return response

    def close(self) -> None:
        """Close the connection. The next report opens another."""
        if self._channel is not None:
            self._channel.close()
        self._channel = self._call = None
