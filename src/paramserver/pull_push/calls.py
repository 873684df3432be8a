"""Client for `ProgramService`, which retries calls while the server is unreachable."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, TypeVar

import grpc

from paramserver.client.connection.pulled import assemble
from paramserver.client.connection.retry import RetryPolicy, open_channel
from paramserver.pull_push import held_jobs
from paramserver.pull_push.arrays import select_rows
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import ControlServiceStub, ProgramServiceStub
from paramserver.wire.errors import NotReady, NotSaved, RequestError, Unreachable, from_rpc_error
from paramserver.wire.job.names import user_and_host
from paramserver.wire.job.schema import Job
from paramserver.wire.logs import OUTAGE_LOG_DELAY_S
from paramserver.wire.security.printable import make_printable
from paramserver.wire.tensors.embeddings import Keys, tensor_names
from paramserver.wire.tensors.layout import Array
from paramserver.wire.transport.address import Server, addresses_of

log = logging.getLogger(__name__)

T = TypeVar("T")

#: Maximum number of seconds between log lines about the same wait.
REMINDER_INTERVAL_S = 60.0

#: The pause before a call is repeated.
RETRY_DELAY_S = 0.1

#: The longest pause between two attempts to write a snapshot.
_MAX_DISK_RETRY_DELAY_S = 10.0


class Calls:
    """A channel to the coordinator. A call raises `Unreachable` after `timeout_s` seconds without an answer."""

    def __init__(self, server: Server, timeout_s: float) -> None:
        if not timeout_s >= 0:
            raise RequestError(f"timeout_s is {timeout_s!r}, but must be 0 or more")
        self.server = server
        self.timeout_s = timeout_s
        self._logged_at: dict[str, float] = {}
        #: The addresses of all servers, the coordinator first.
        self.addresses = self.retry(lambda: addresses_of(server), Unreachable)
        self._connect()

    def _connect(self) -> None:
        self._channel = open_channel(self.addresses[0])
        self._stub: Any = ProgramServiceStub(self._channel)  # type: ignore[no-untyped-call]
        self._control: Any = ControlServiceStub(self._channel)  # type: ignore[no-untyped-call]

    def _reconnect(self) -> None:
        """Replace the channel, so that the server's host name and the user's key are looked up again."""
        self.close()
        self._connect()

    def close(self) -> None:
        """Close the channel."""
        self._channel.close()

    def locate(self) -> str:
        """Follow a server that has moved, and return its address."""
        with suppress(Unreachable):
            before = self.addresses
            self.addresses = addresses_of(self.server)
            if before != self.addresses:
                self._reconnect()
        return self.addresses[0]

    def _call(self, attempt: Callable[[], T]) -> T:
        # These calls have no deadline, because the server may be writing a large snapshot. Pings notice a dead server.
        return RetryPolicy(self.locate, self.timeout_s, reconnect=self._reconnect).call(lambda _left_s: attempt())

    def retry(self, attempt: Callable[[], T], temporary: type[Exception]) -> T:
        """Retry `attempt` for up to `timeout_s` seconds while it raises a `temporary` error, and log why."""
        began = time.monotonic()
        while True:
            try:
                return attempt()
            except temporary as error:
                if time.monotonic() >= began + self.timeout_s:
                    raise
                self._log_wait(f"waiting: {error}", began)
            time.sleep(RETRY_DELAY_S)

    def _log_wait(self, message: str, began: float) -> None:
        """Log why the program has waited since `began`, unless the wait is short or the reason is not new."""
        now = time.monotonic()
        if now >= began + OUTAGE_LOG_DELAY_S and now >= self._logged_at.get(message, -math.inf) + REMINDER_INTERVAL_S:
            self._logged_at = {text: at for text, at in self._logged_at.items() if now < at + REMINDER_INTERVAL_S}
            self._logged_at[message] = now
            log.warning("%s", message)

    def open(self, name: str, job: Job | None, finished_ok: bool, sets_reduce: bool = True) -> tuple[str, Job]:
        """Create or join a job, and return its id and its settings. Wait if somebody else has to create it."""
        job_json = "" if job is None else job.to_json()
        request = pb.OpenProgramRequest(name=name, job_json=job_json, user=user_and_host(), finished_ok=finished_ok)
        request.sets_reduce = sets_reduce
        request.held_job_ids.extend(held_jobs.ids())
        response = self.retry(lambda: self._call(lambda: self._stub.OpenProgram(request)), NotReady)
        return response.job_id, Job.from_json(response.job_json)

    def poll(
        self, job_id: str, shards: Iterable[int] = (), not_finite: pb.NotFinite | None = None
    ) -> pb.PollProgramResponse | None:
        """Return the state of a job and the clocks of some shards; None if the server does not answer this one call."""
        request = pb.PollProgramRequest(job_id=job_id, shards=shards, not_finite=not_finite)
        try:
            response: pb.PollProgramResponse = self._stub.PollProgram(request)
        except grpc.RpcError as failure:
            address = self.locate()
            is_cancelled = failure.code() is grpc.StatusCode.CANCELLED
            if not is_cancelled and not isinstance(from_rpc_error(failure, address), Unreachable):
                raise from_rpc_error(failure, address) from None
            self._reconnect()
            return None
        make_printable(response)
        return response

    def poll_with_retries(self, job_id: str, shards: Iterable[int]) -> pb.PollProgramResponse:
        """Like `poll`, but wait until the server answers."""
        request = pb.PollProgramRequest(job_id=job_id, shards=shards)
        return self._call(lambda: self._stub.PollProgram(request))  # type: ignore[no-any-return]

    def stop(self, job_id: str, reason: str, leaving_rank: int | None) -> bool:
        """Stop a job, and return whether it has ended; see `StopProgramRequest`."""
        request = pb.StopProgramRequest(job_id=job_id, reason=reason, leaving_rank=leaving_rank)
        request.user = user_and_host()
        return bool(self._call(lambda: self._stub.StopProgram(request)).has_ended)

    def checkpoint(self, job_id: str) -> int:
        """Make the servers write a snapshot of a job, and return its version. Wait for as long as a disk fails.

        Raises:
            NotReady, JobFailed: if the job has no θ to save.
            RequestError: if the job has no snapshots at all.
        """
        request = pb.SnapshotRequest(job_id=job_id, waits_for_disk=True)
        began = time.monotonic()
        delay_s = RETRY_DELAY_S
        while True:
            try:
                return int(self._call(lambda: self._control.Snapshot(request)).version)
            except NotSaved as error:
                self._log_wait(f"waiting until the server can write a snapshot: {error}", began)
            time.sleep(delay_s)
            # Each attempt copies θ, and may fill the disk again.
            delay_s = min(2 * delay_s, _MAX_DISK_RETRY_DELAY_S)

    def read(self, job: str, selection: pb.Selection) -> tuple[dict[str, Array], int]:
        """Return a part of θ, and its version."""
        request = pb.PullRequest(job_id=job, selection=selection)
        pulled = self._call(lambda: assemble(self._control.Pull(request)))
        return pulled.theta, pulled.version

    def read_rows(self, job: str, wanted: Mapping[str, Keys]) -> tuple[list[Array], int]:
        """Return the rows of each table's distinct keys, shape (n, dim), and their version."""
        theta, version = self.read(job, select_rows(wanted))
        return [theta[tensor_names(name)[1]] for name in wanted], version
