"""The client of a running server: submits, follows and controls its job."""

from __future__ import annotations

import getpass
import math
import os
import socket
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Self

import grpc
import numpy as np

from paramserver.client.connection.pulled_embeddings import PulledTables
from paramserver.client.connection.retry import RetryPolicy, open_channel, replies
from paramserver.client.results.evaluate import evaluate, open_test
from paramserver.client.settings.defaults import complete
from paramserver.data.user.access import Access, restricted
from paramserver.data.user.user_code import check_may_start
from paramserver.server.job.timeline import Span
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import ControlServiceStub
from paramserver.wire.embeddings import tables_from_proto
from paramserver.wire.errors import Busy, JobFailed, NotReady, ProtocolError, RequestError, Unreachable
from paramserver.wire.job import Job
from paramserver.wire.layout import Array, Layout, read_values
from paramserver.wire.printable import make_printable
from paramserver.wire.renamed import with_new_names
from paramserver.wire.security import own_certificate
from paramserver.wire.transport.address import Server, addresses_of, check_name

#: Pause between attempts to read the address of a server.
_POLL_S = 0.1

#: Final states of a job.
ENDED = frozenset({"done", "failed", "stopped"})


class Point(NamedTuple):
    """The state of the job when every shard had finished `step` steps.

    Attributes:
        step: number of steps that every shard has finished.
        version: number of updates of θ.
        seconds: time since training began.
        loss: mean over this step's examples from all shards; NaN in private training.
        samples: examples in all gradients applied so far.
        epoch: passes over the data so far.
    """

    step: int
    version: int
    seconds: float
    loss: float
    samples: int
    epoch: float = 0.0


class Validation(NamedTuple):
    """The scores of the parameters on the validation data, after `step` steps."""

    step: int
    #: The version of θ that was scored.
    version: int
    #: Time since training began.
    seconds: float
    #: Passes over the data so far.
    epoch: float
    #: Mean over the validation data; NaN if it is not finite.
    loss: float
    #: The model's metrics by name, such as `accuracy`.
    metrics: dict[str, float]

    @property
    def scores(self) -> dict[str, float]:
        """The loss and the metrics."""
        return {"loss": self.loss, **{name: value for name, value in self.metrics.items() if name != "loss"}}

    def record(self) -> dict[str, Any]:
        """Return a dict for JSON: the scores are under `validation`, and null if they are not finite."""
        scores = {name: value if math.isfinite(value) else None for name, value in self.scores.items()}
        found = {"step": self.step, "version": self.version, "seconds": self.seconds, "epoch": self.epoch}
        return {**found, "validation": scores}


@dataclass(frozen=True, eq=False, repr=False)
class Update:
    """The progress of a job, which `train` passes to its `progress` callback several times a second."""

    #: The complete status of the server, as returned by `Client.status`.
    status: pb.StatusResponse
    #: The points of the history since the last update.
    points: list[Point]
    #: The validations since the last update.
    validations: Sequence[Validation] = ()

    @property
    def state(self) -> str:
        """`statistics` and `initialise` before training, `train`, then `done`, `stopped` or `failed`."""
        return self.status.state

    @property
    def step(self) -> int:
        """Number of steps that all shards have finished."""
        return min(self.status.clock, default=0)

    @property
    def total_steps(self) -> int:
        """Number of steps of the job; 0 until it is known."""
        return self.status.total_steps

    @property
    def epoch(self) -> float:
        """Number of passes over the data."""
        return self.step / self.status.steps_per_epoch if self.status.steps_per_epoch else 0.0

    @property
    def loss(self) -> float | None:
        """The training loss of the last finished step; None before the first."""
        return self.status.loss if self.status.HasField("loss") else None

    @property
    def seconds(self) -> float:
        """Duration of training so far."""
        return self.status.seconds

    def __repr__(self) -> str:
        loss = "" if self.loss is None else f", loss {self.loss:.6g}"
        return f"Update({self.state}, step {self.step} of {self.total_steps or '?'}{loss})"


class AppliedGradient(NamedTuple):
    """A gradient that was applied to θ."""

    shard: int
    step: int
    worker: str
    samples: int
    #: Mean over the samples.
    loss: float
    #: Version of θ at which the gradient was computed.
    computed_at: int


class Origin(NamedTuple):
    """The gradients that made a version of θ."""

    version: int
    gradients: list[AppliedGradient]
    #: Empty if the server did not record it.
    theta_sha256: str


class Checkpoint(NamedTuple):
    """A snapshot on the server's disk: the version and hash of θ, and the file.

    With several servers, the file is the coordinator's and the hash is empty, because no server has the whole of θ.
    """

    version: int
    theta_sha256: str
    file: str


def check_version(version: int) -> None:
    """Check the number of a version of θ.

    Raises:
        RequestError: if it is below 1 or does not fit 64 bits.
    """
    if not 1 <= version < 2**63:
        raise RequestError(f"version is {version}, allowed are 1 to {2**63 - 1}")


class Client:
    """A connection to the server at `address`, which is `host:port` or `unix:PATH`.

    If the server may move, `address` is `@FILE`, a file that contains the address, or a function that returns it. Both
    are read again whenever the server does not answer. If several servers share θ, the first address is used.

    Use it as a context manager, or close it. If the server does not answer, every call retries its request for up to
    `timeout_s` seconds, so you do not notice if the server restarts within that time. `check` is called before each
    retry and may raise to stop waiting. A call may take longer if the server writes a snapshot before it answers.
    If the server is frozen, the call fails after about 30 s.

    Calls refer to the job that this client submitted, even if the server has another one by now. If this client has not
    submitted a job, they refer to the server's current job. `status` always describes the current job.

    Raises:
        RequestError: if the address is malformed.
        Unreachable: if the host name is unknown, or there is no address within `timeout_s`. Every call also raises
            this if no server answers in time.
    """

    def __init__(self, address: Server, timeout_s: float = 10.0, check: Callable[[], None] | None = None) -> None:
        check_may_start("Client()")
        if not timeout_s >= 0:
            raise RequestError(f"timeout is {timeout_s:g} s, allowed are 0 and more")
        self._check = check
        self._server = address
        #: The address of the last connection.
        self.address = _wait_for_address(address, timeout_s, check)
        check_name(self.address)
        self._timeout_s = timeout_s
        #: The job that this client submitted; empty if none.
        self._job_id = ""
        self._connect()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. Running calls end."""
        self._channel.close()

    def _connect(self) -> None:
        self._certificate = own_certificate(self.address)
        self._channel = open_channel(self.address)
        self._control: Any = ControlServiceStub(self._channel)  # type: ignore[no-untyped-call]

    def _locate(self) -> str:
        """Return the server's address. If the server has moved or the user has a new key, connect again."""
        with suppress(Unreachable):
            address = addresses_of(self._server)[0]
            if address != self.address or own_certificate(address) != self._certificate:
                self._channel.close()
                self.address = address
                self._connect()
        return self.address

    def submit(self, job: Job, job_id: str | None = None) -> str:
        """Start a job and return its id. Submitting the same id again does not start a second job.

        Keys that you have not set get the same defaults as in `train`.

        Raises:
            RequestError: if the server rejects the job.
            Busy: if the server runs another job.
        """
        job_id = job_id or new_job_id()
        job = complete(job, job.folder)
        request = pb.SubmitRequest(job_id=job_id, job_json=job.to_json(), user=user_and_host())
        # Set before the call: after an interrupted call, `stop` must not end another client's job.
        before, self._job_id = self._job_id, request.job_id
        try:
            self._call("Submit", request)
        except (RequestError, Busy):
            self._job_id = before
            raise
        return self._job_id

    def status(self) -> pb.StatusResponse:
        """Return the state of the server and its job. Before the first job, `job_id` is empty."""
        reply: pb.StatusResponse = self._retry().call(
            lambda left_s: self._control.Status(pb.StatusRequest(), timeout=left_s)
        )
        make_printable(reply)
        return reply

    def follow(self, job_id: str) -> None:
        """Make all further calls refer to a job that was submitted earlier, perhaps by another process."""
        self._job_id = job_id

    def watch(self, check: Callable[[], None] | None = None, absent_s: float | None = None) -> Iterator[Update]:
        """Yield the progress of the job until its end. The last update has the final state.

        Every point of the history is yielded once and in order, even if the server restarts.

        Args:
            check: called after every update and whenever the server does not answer; may raise to stop watching.
            absent_s: give up if the server does not answer for this many seconds; by default `timeout_s`.

        Raises:
            NotReady: if no job was submitted.
            JobFailed: if the server no longer has the job.
        """
        check = check or self._check
        retry = RetryPolicy(self._locate, self._timeout_s, check)
        job_id, step, validated = "", 0, 0
        # The server sends the dataset statistics only once.
        data = pb.StatusResponse()
        while True:
            heard = ended = False
            try:
                request = pb.WatchRequest(after_step=step, after_validation=validated, job_id=job_id or self._job_id)
                call = self._control.Watch(request)
                for reply in replies(call, retry.left_s if not job_id else retry.timeout_s):
                    retry.reset(absent_s)
                    heard = True
                    make_printable(reply)
                    job_id = job_id or reply.status.job_id
                    if reply.status.job_id != job_id:
                        raise JobFailed(f"the server at {self.address} came back without job {job_id}")
                    if reply.status.HasField("stats"):
                        data = pb.StatusResponse(stats=reply.status.stats, moments=reply.status.moments)
                    else:
                        reply.status.MergeFrom(data)
                    update = as_update(reply.status, reply.points, reply.validations, step, validated)
                    step = update.points[-1].step if update.points else step
                    validated = update.validations[-1].version if update.validations else validated
                    ended = reply.status.state in ENDED
                    yield update
                    if check is not None and not ended:
                        check()
                if ended:
                    return
                retry.pause()
            except grpc.RpcError as failure:
                if heard:
                    # The deadline may have passed during a silent stream. Only a new stream shows whether the server is
                    # still up.
                    retry.reset()
                try:
                    retry.pause_after(failure)
                except NotReady:
                    if not job_id:
                        raise
                    raise JobFailed(f"the server at {self.address} came back without job {job_id}") from None
                except RequestError as error:
                    if not job_id:
                        raise
                    # The server no longer accepts the key of this client. The job continues.
                    raise Unreachable(str(error)) from None

    def pull(self, best: bool = False) -> tuple[dict[str, Array], int]:
        """Return the parameters by name, and their version.

        With `best`, return those with the best validation score. Before the first validation, return the current
        ones. An embedding table `t` has two entries: `t.keys`, int64 in ascending order, shape (n,), and `t.rows`,
        shape (n, dim).

        Raises:
            NotReady: if the parameters are not initialised yet.
            JobFailed: if the server no longer has the job.
            ProtocolError: if the answer is incomplete or malformed.
        """
        return self._pull(self._job_id, best)

    def _pull(self, job_id: str, best: bool) -> tuple[dict[str, Array], int]:
        retry = self._retry()
        return retry.call(lambda _: self._pull_once(pb.PullRequest(job_id=job_id, best=best), retry))

    def evaluate(self, base: str | Path | None = None) -> dict[str, float]:
        """Return the metrics of the parameters on the job's test data. Their names start with `test_`.

        The parameters are those with the best validation score, or the current ones if there was no validation yet.

        Args:
            base: directory that relative paths in the job start from; by default the working directory. If this client
                did not submit the job, code is loaded only if you pass `base`, and only from there.

        Raises:
            RequestError: if the job has no test data, or the data or the model are not found on this machine.
            NotReady: if the parameters are not initialised yet.
        """
        status = self.status()
        if not status.job_id:
            raise NotReady(f"the server at {self.address} has no job")
        job = Job.from_json(status.job_json)
        if not job.data.test:
            raise RequestError("the job has no test data: set data.test")
        theta, _ = self._pull(self._job_id or status.job_id, best=True)
        root = Path(base or ".").resolve()
        # The job names the code that is loaded here, and somebody else may have submitted it.
        with nullcontext() if self._job_id else restricted(Access(root, runs_code=base is not None)):
            return evaluate(job, theta, open_test(job, status, root), root)

    def set_policy(
        self,
        mode: str | None = None,
        *,
        backup_workers: int | None = None,
        staleness: int | None = None,
        max_delay: int | None = None,
        quorum: int | None = None,
    ) -> Job:
        """Change the policy of the running job and return the changed job.

        Arguments that are left out keep their value. θ does not change. Workers repeat the steps in progress.
        `quorum` is deprecated: use `backup_workers`.

        Raises:
            RequestError: if a value is out of range. Nothing is changed then.
            NotReady: if no job is running.
            NotSaved: if the policy has changed, but the server could not write that to disk.
        """
        if quorum is not None:
            given = {"quorum": quorum, "backup_workers": backup_workers}
            backup_workers = with_new_names(given, len(self.status().clock))["backup_workers"]
        for name, value in (("backup_workers", backup_workers), ("staleness", staleness), ("max_delay", max_delay)):
            if value is not None and not 0 <= value < 2**63:
                raise RequestError(f"{name} = {value}: allowed are 0 to {2**63 - 1}")
        request = pb.SetPolicyRequest(
            mode=mode,
            backup_workers=backup_workers,
            staleness=staleness,
            max_delay=max_delay,
            job_id=self._job_id,
            user=user_and_host(),
        )
        return Job.from_json(self._call("SetPolicy", request).job_json)

    def checkpoint(self) -> Checkpoint:
        """Make the server write a snapshot of the job now, and return when it is on disk.

        Raises:
            NotReady: if the parameters are not initialised yet.
            RequestError: if the job has no snapshots, or the server cannot write the snapshot.
        """
        reply = self._call("Snapshot", pb.SnapshotRequest(job_id=self._job_id))
        return Checkpoint(reply.version, reply.theta_sha256, reply.file)

    def origin(self, version: int) -> Origin:
        """Return the gradients that made a version of θ.

        Raises:
            NotReady: if no job was submitted.
            RequestError: if the server has no record of the version.
        """
        check_version(version)
        reply = self._call("Provenance", pb.ProvenanceRequest(version=version, job_id=self._job_id))
        made = [AppliedGradient(g.shard, g.step, g.worker, g.samples, g.loss, g.computed_at) for g in reply.gradients]
        return Origin(version, made, reply.theta_sha256)

    def timeline(self) -> list[Span]:
        """Return which worker computed which step, and when: the latest 20,000 steps, ordered by end time.

        Raises:
            NotReady: if no job was submitted.
        """
        reply = self._call("Timeline", pb.TimelineRequest(job_id=self._job_id))
        names = reply.workers
        return [
            Span(names[each.worker], each.shard, each.step, each.start, each.end, each.lost) for each in reply.spans
        ]

    def stop(self, reason: str = "") -> int:
        """Stop the running job and return the version of its parameters. They can still be pulled.

        Others see the reason in the status of the job. By default, it names the user who has stopped the job.

        Raises:
            NotReady: if no job is running.
            NotSaved: if the job is stopped, but the server could not write that to disk.
        """
        return int(self._call("Stop", pb.StopRequest(reason=reason, job_id=self._job_id, user=user_and_host())).version)

    def _call(self, method: str, request: Any) -> Any:
        """Call a method without a deadline, because it may wait minutes for the server's disk if the model is large."""
        return self._retry().call(lambda _: getattr(self._control, method)(request))

    def _retry(self) -> RetryPolicy:
        return RetryPolicy(self._locate, self._timeout_s, self._check)

    def _pull_once(self, request: pb.PullRequest, retry: RetryPolicy) -> tuple[dict[str, Array], int]:
        layout, version, flat, filled = None, 0, np.empty(0), 0
        for reply in replies(self._control.Pull(request), retry.left_s):
            retry.reset()
            if layout is None:
                if reply.dtype not in ("float32", "float64"):
                    raise ProtocolError(f"parameters have dtype {reply.dtype!r}, allowed are float32 and float64")
                layout, version = Layout.from_proto(reply.layout.tensors, reply.dtype), reply.version
                flat = np.empty(layout.size, layout.dtype)
                described = tables_from_proto(reply.layout.tables, (tensor.name for tensor in layout.tensors))
                tables = PulledTables(described, layout.dtype)
            if reply.HasField("rows"):
                tables.take(reply.rows, memoryview(reply.payload))
                continue
            if reply.offset != filled:
                raise ProtocolError(f"a chunk of the parameters starts at {reply.offset}, expected {filled}")
            values = read_values(memoryview(reply.payload), layout.dtype, filled, layout.size)
            flat[filled : filled + values.size] = values
            filled += values.size
        if layout is None or filled != layout.size:
            raise ProtocolError(f"the parameters end after {filled} of {layout.size if layout else 'unknown'} values")
        return layout.views(flat) | tables.tensors(), version


def new_job_id() -> str:
    """Return a random id for a job."""
    return uuid.uuid4().hex[:12]


def user_and_host() -> str:
    """Return the user's name and this machine, as in "alice@laptop", so that others see whose job a server runs."""
    try:
        name = getpass.getuser()
    except (KeyError, OSError):
        # Containers may run as a user without a name.
        name = str(os.getuid())
    return f"{name}@{socket.gethostname()}"


def _wait_for_address(server: Server, timeout_s: float, check: Callable[[], None] | None) -> str:
    """Return the address of a server that may still be starting."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            return addresses_of(server)[0]
        except Unreachable:
            if time.monotonic() >= deadline:
                raise
        if check is not None:
            check()
        time.sleep(_POLL_S)


def as_update(
    status: pb.StatusResponse,
    points: Iterable[pb.Point],
    validations: Iterable[pb.Validation],
    after_step: int = 0,
    after_validation: int = 0,
) -> Update:
    """Build an update from messages. Keep points after `after_step` and validations after `after_validation`."""
    # The length of an epoch is unknown until the workers have read the data.
    per_epoch = status.steps_per_epoch or math.inf
    return Update(
        status,
        [
            Point(point.step, point.version, point.seconds, point.loss, point.samples, point.step / per_epoch)
            for point in points
            if point.step > after_step
        ],
        [as_validation(each) for each in validations if each.version > after_validation],
    )


def as_validation(found: pb.Validation) -> Validation:
    """Convert a protobuf message to a `Validation`."""
    metrics = {metric.name: metric.value for metric in found.metrics}
    return Validation(found.step, found.version, found.seconds, found.epoch, found.loss, metrics)
