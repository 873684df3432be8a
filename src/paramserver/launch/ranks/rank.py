"""One rank: reports to the roster, and keeps the processes of its role running."""

from __future__ import annotations

import socket
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple, Self

from paramserver.launch.local.cluster import GRACE_S, LocalCluster, Others
from paramserver.launch.ranks.roles import Member, Role, WorkerPlan
from paramserver.launch.ranks.roster import SILENT_S
from paramserver.system.cores import (
    automatic_processes,
    bind_to_cores,
    bound_cores,
    gpu_devices,
    listed_gpus,
    reachable_cores,
)
from paramserver.system.linux.namespaces import boot_id, namespace
from paramserver.system.supervisor import MAX_RESTARTS, LocalProcess, Supervisor
from paramserver.wire.errors import JobFailed
from paramserver.wire.tensors.partitions import Place
from paramserver.wire.transport.address import join_address, split_address
from paramserver.wire.transport.interfaces import any_host

#: Interval between reports: normally, and while the servers start.
REPORT_S, _STARTING_S = 0.5, 0.1

#: With more ranks than this, the pauses grow up to tenfold, so that the roster is not flooded.
_MANY_RANKS = 50


class Answer(NamedTuple):
    """The answer to a report."""

    role: Role
    #: The IP address at which this rank reaches the coordinator's machine.
    coordinator: str
    #: The IP address of this rank's machine on the same network.
    host: str


def describe(rank: int) -> Member:
    """Return what this process can offer as a rank."""
    gpus = tuple(listed_gpus() or ())
    # A model that was given several GPUs may use all of them, so only single GPUs are pooled.
    container = namespace("mnt"), reachable_cores(), gpu_devices(), gpus if len(gpus) > 1 else len(gpus)
    return Member(
        rank=rank,
        machine=f"{boot_id() or socket.gethostname()} {namespace('net')}",
        container=repr(container),
        cores=tuple(bound_cores()),
        gpus=gpus,
        capacity=automatic_processes(),
    )


def worker_name(rank: int) -> str:
    """Return the name of the worker that a rank runs."""
    return f"worker-{rank}"


class Rank:
    """A context manager that reports in a thread, so a slow start does not look like a lost rank. Call `check` often.

    Args:
        member: what it reports.
        report: sends a report; returns None if there is no answer.
        folder: the run directory, which has a folder `logs`.
        base: directory for relative paths of jobs.
        key: the key of the run, or `@FILE`; empty if there is none.
        world_size: the number of ranks; 0 if it is unknown.
        restarts: maximum number of restarts of each process.
    """

    def __init__(
        self,
        member: Member,
        report: Callable[[Member], Answer | None],
        folder: Path,
        base: Path,
        key: str,
        world_size: int,
        restarts: int = MAX_RESTARTS,
    ) -> None:
        self._member, self._report = member, report
        self._folder, self._logs, self._base, self._key = folder, folder / "logs", base, key
        self._slowdown = min(max(world_size / _MANY_RANKS, 1), 10)
        self._restarts = restarts
        self._supervisor = Supervisor(self._logs / f"supervisor-{member.rank}.log", restarts)
        self._worker: LocalProcess | None = None
        #: What the worker was started with.
        self._started_with: tuple[WorkerPlan | None, str] = None, ""
        self._followers: list[LocalCluster] = []
        #: The last answer; None before the first.
        self.answer: Answer | None = None
        self._answered_at = time.monotonic()
        #: Whether the last report got no answer.
        self.is_alone = False
        self._error: Exception | None = None
        self._is_closed = threading.Event()

    def __enter__(self) -> Self:
        threading.Thread(target=self._keep_reporting, name="rank", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closed.set()
        with ExitStack() as stack:
            stack.callback(self._stop_followers)
            # Killed, because a worker that is loading a model may not react to SIGTERM.
            self._stop_worker(0)

    @property
    def silent_s(self) -> float:
        """Seconds since the last answer, or since the start."""
        return time.monotonic() - self._answered_at

    @property
    def is_over(self) -> bool:
        """Whether the roster has said that the run is over."""
        return self.answer is not None and self.answer.role.is_over

    @property
    def has_followers(self) -> bool:
        """Whether this rank runs a server."""
        return bool(self._followers)

    def _keep_reporting(self) -> None:
        try:
            while True:
                answer = self._report(self._member)
                self.is_alone = answer is None
                if answer is not None:
                    self.answer, self._answered_at = answer, time.monotonic()
                pause_s = _STARTING_S if answer is not None and not answer.role.port else REPORT_S
                if self.is_over or self._is_closed.wait(pause_s * self._slowdown):
                    return
        except Exception as error:
            self._error = error

    def check(self) -> None:
        """Start, stop and restart processes, as the last answer demands.

        Raises:
            JobFailed: if a server does not start, or a process has died too often.
            ParamserverError: if `report` has raised it.
        """
        if self._error is not None:
            raise self._error
        if (answer := self.answer) is not None and not answer.role.is_over:
            self._keep_followers(answer)
            self._keep_worker(answer)

    def _keep_followers(self, answer: Answer) -> None:
        role = answer.role
        # A rank that is cut off must release its state directories, which other ranks may get.
        wanted = role.followers if self.silent_s < SILENT_S else {}
        if role.attempt != self._member.attempt or wanted.keys() != self._member.followers.keys():
            self._stop_followers()
            addresses = {number: self._start_follower(number, state, answer) for number, state in wanted.items()}
            self._member = self._member.model_copy(update={"attempt": role.attempt, "followers": addresses})
        for follower in self._followers:
            follower.check()

    def _start_follower(self, partition: int, state: str, answer: Answer) -> str:
        others = Others(join_address(any_host(), 0), key_text(self._key), Place(partition, answer.role.partitions))
        folder = self._folder / state if state else None
        follower = LocalCluster(0, self._logs, self._base, folder, self._restarts, others=others)
        self._followers.append(follower.__enter__())
        return join_address(answer.host, split_address(follower.address)[1])

    def _stop_followers(self) -> None:
        while self._followers:
            self._followers.pop().stop()

    def _keep_worker(self, answer: Answer) -> None:
        role = answer.role
        servers = ",".join([join_address(answer.coordinator, role.port), *role.peers])
        if role.port and (role.worker, servers) != self._started_with:
            self._stop_worker(GRACE_S)
            self._started_with = role.worker, servers
            if role.worker is not None:
                self._worker = self._start_worker(role.worker, servers)
        if self._worker is not None and not self._supervisor.keep_running(self._worker):
            raise JobFailed(self._worker.exit_report())

    def _start_worker(self, plan: WorkerPlan, servers: str) -> LocalProcess:
        name = worker_name(self._member.rank)
        options = ["--server", servers, "--name", name, "--base", str(self._base), "--unrestricted"]
        if plan.processes > 1:
            options += "--processes", str(plan.processes)
        # The worker inherits the cores of this thread.
        bind_to_cores(plan.cores)
        gpus = {"CUDA_VISIBLE_DEVICES": ",".join(plan.gpus)} if plan.gpus else {}
        return LocalProcess(name, self._logs, "paramserver.worker", *options, key=self._key, environment=gpus)

    def _stop_worker(self, grace_s: float) -> None:
        worker, self._worker = self._worker, None
        if worker is not None:
            try:
                worker.process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    worker.process.wait(grace_s)
            finally:
                worker.process.kill()
                worker.process.wait()


def key_text(key: str) -> str:
    """Return a key that may be given as `@FILE`; empty if the file is missing."""
    with suppress(OSError):
        return Path(key[1:]).read_text(encoding="ascii").strip() if key.startswith("@") else key
    return ""
