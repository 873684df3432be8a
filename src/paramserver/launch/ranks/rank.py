"""One rank: reports to the roster, and keeps the processes of its role running."""

from __future__ import annotations

import os
import socket
import threading
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from paramserver.launch.local.processes import STOP_GRACE_S, stop_processes, wait_until
from paramserver.launch.local.server_group import ServerGroup
from paramserver.launch.ranks.program import ProgramProcesses
from paramserver.launch.ranks.rendezvous import Answer, Locate, Reporter
from paramserver.launch.ranks.roles import Member, WorkerPlan
from paramserver.launch.ranks.roster import RANK_TIMEOUT_S
from paramserver.system.cores import (
    LOCAL_RANK_VARIABLE,
    automatic_processes,
    bind_to_cores,
    bound_cores,
    gpu_devices,
    listed_gpus,
    reachable_cores,
    usable_cores,
)
from paramserver.system.linux.namespaces import boot_id, namespace
from paramserver.system.new_files import atomically
from paramserver.system.supervisor import MAX_RESTARTS, LocalProcess, Supervisor
from paramserver.wire.errors import JobFailed, RunInUse
from paramserver.wire.limits import FINAL_SAVE_TIMEOUT_S
from paramserver.wire.tensors.partitions import Place
from paramserver.wire.transport.address import is_loopback, join_address, split_address
from paramserver.wire.transport.interfaces import any_host

#: The folder for the state directories of servers, if the ranks do not share the run directory.
SERVERS_FOLDER = "servers"

#: The usual interval between reports.
REPORT_INTERVAL_S = 0.5
#: The interval between reports while the servers start.
_STARTUP_REPORT_INTERVAL_S = 0.1

#: With more ranks than this, the pauses grow up to tenfold, so that the roster is not flooded.
_MANY_RANKS = 50

#: A new rank that is refused keeps trying for this long, because its own leader may yet get the run directory.
_REFUSED_TIMEOUT_S = 20.0


def describe(rank: int, processes: int = 0, folder: Path | None = None, launch_id: str = "") -> Member:
    """Return what this process can offer as a rank. It needs the run directory `folder` only to offer a server."""
    gpus = tuple(listed_gpus() or ())
    # A model that was given several GPUs may use all of them, so only single GPUs are pooled.
    container = namespace("mnt"), reachable_cores(), gpu_devices(), gpus if len(gpus) > 1 else len(gpus)
    return Member(
        rank=rank,
        launch_id=launch_id,
        process=os.urandom(8).hex(),
        machine=f"{boot_id() or socket.gethostname()} {namespace('net')}",
        container=repr(container),
        cores=tuple(bound_cores()),
        gpus=gpus,
        capacity=automatic_processes(),
        cpu_capacity=usable_cores(),
        processes=processes,
        disk=ensure_disk_id(folder) if folder else "",
    )


def ensure_disk_id(folder: Path) -> str:
    """Return the run directory's random id, creating it if necessary. Ranks with equal ids share the directory."""
    file = folder / SERVERS_FOLDER / "disk"
    file.parent.mkdir(mode=0o700, exist_ok=True)
    with atomically(file, replace=False) as new:
        new.write(os.urandom(16).hex().encode())
    return file.read_text(encoding="utf-8")


def worker_name(rank: int) -> str:
    """Return the name of the worker that a rank runs."""
    return f"worker-{rank}"


class Rank:
    """A context manager that reports in a thread, so a slow start does not look like a lost rank. Call `check` often.

    Args:
        member: the description of this rank, which it reports.
        locate: finds the leader.
        folder: the run directory, which has a folder `logs`.
        base: directory for relative paths of jobs.
        world_size: the number of ranks; 0 if it is unknown.
        restarts: maximum number of restarts of each process.
        program: the processes that this rank runs instead of a worker.
        is_on_one_machine: whether all ranks run on this machine, so that its servers need only listen locally.
    """

    def __init__(
        self,
        member: Member,
        locate: Locate,
        folder: Path,
        base: Path,
        world_size: int,
        restarts: int = MAX_RESTARTS,
        program: ProgramProcesses | None = None,
        is_on_one_machine: bool = False,
    ) -> None:
        self._member = member if program is None else member.model_copy(update={"program": program.command.id})
        self._program = program
        self._reporter = Reporter(locate)
        self._folder = folder
        self._logs = folder / "logs"
        self._base = base
        self._is_on_one_machine = is_on_one_machine
        self._slowdown = min(max(world_size / _MANY_RANKS, 1), 10)
        self._restarts = restarts
        self._supervisor = Supervisor(self._logs / f"supervisor-{member.rank}.log", restarts)
        #: The worker of this rank; empty if it runs none.
        self._workers: list[LocalProcess] = []
        #: The plan or the attempt, the server addresses and the key with which the worker or the program was started.
        self._started_with: object = None
        self._followers = ServerGroup(self._logs, base if program is None else None, self._supervisor)
        #: The last answer; None before the first.
        self.answer: Answer | None = None
        self._answered_at = time.monotonic()
        #: Whether the last report got no answer.
        self.is_alone = False
        #: When and why a leader first refused this rank; None if none has, or one has accepted it since.
        self._refused: tuple[float, str] | None = None
        self._error: Exception | None = None
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._keep_reporting, name="rank", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        with ExitStack() as stack:
            # Join the thread: if it were still in native code when Python exits, it could abort the process.
            stack.callback(self._thread.join)
            # Keep reporting until the followers have saved, or the leader would restart its server meanwhile.
            stack.callback(self._is_closed.set)
            stack.callback(self._followers.stop, self._workers)
            if self._program is not None:
                stack.callback(self._program.pipes.close)
                stack.callback(self._program.stop)
            if isinstance(error, KeyboardInterrupt) and self._member.rank:
                self._wait_for_final_save()

    def _wait_for_final_save(self) -> None:
        """Stay while the leader saves the run, if it was interrupted too.

        It may need this rank's servers or processes for that, and many launchers kill all ranks as soon as one exits.
        """

        def is_leader_gone() -> bool:
            return self.is_alone or not self._thread.is_alive()

        wait_until(is_leader_gone, timeout_s=STOP_GRACE_S)
        if self.answer is not None and self.answer.role.is_stopping:
            wait_until(is_leader_gone, timeout_s=FINAL_SAVE_TIMEOUT_S)

    @property
    def silent_s(self) -> float:
        """Seconds since the last answer, or since the start."""
        return time.monotonic() - self._answered_at

    @property
    def is_over(self) -> bool:
        """Whether the roster has said that the run is over."""
        return self.answer is not None and self.answer.role.is_over

    def _keep_reporting(self) -> None:
        try:
            while True:
                answer = self._report()
                self.is_alone = answer is None
                if answer is not None:
                    self.answer = answer
                    self._answered_at = time.monotonic()
                pause_s = (
                    _STARTUP_REPORT_INTERVAL_S if answer is not None and not answer.role.port else REPORT_INTERVAL_S
                )
                if self.is_over or self._is_closed.wait(pause_s * self._slowdown):
                    return
        except Exception as error:
            self._error = error
        finally:
            self._reporter.close()

    def _report(self) -> Answer | None:
        """Report, and return the answer of this rank's own leader; None if there is none."""
        answer = self._reporter(self._member)
        if answer is not None and not answer.role.refusal:
            self._refused = None
            return answer
        if answer is not None and self._refused is None:
            self._refused = time.monotonic(), answer.role.refusal
        if self._refused is not None:
            refused_at, reason = self._refused
            # A rank that has had a role ends at once, before its processes find the other launch's server.
            if self.answer is not None or time.monotonic() > refused_at + _REFUSED_TIMEOUT_S:
                raise RunInUse(
                    f"the run in {self._folder} belongs to another launch: {reason}. Wait for that launch to end, or "
                    "give this one its own --run"
                )
        return None

    def check(self) -> None:
        """Start, stop and restart processes, as the last answer demands.

        Raises:
            JobFailed: if a server does not start, or a process has died too often.
            RunInUse: if the leader belongs to another launch.
        """
        if self._error is not None:
            raise self._error
        if (answer := self.answer) is None or answer.role.is_over:
            return
        if self._program is None:
            self._update_followers(answer)
            self._update_worker(answer)
        else:
            # The program comes first: it must have stopped before `_update_followers` confirms a new attempt.
            self._update_program(answer, self._program)
            self._update_followers(answer)

    def _update_program(self, answer: Answer, program: ProgramProcesses) -> None:
        role = answer.role
        servers = _server_addresses(answer)
        if (role.attempt, servers, answer.key) != self._started_with:
            self._started_with = role.attempt, servers, answer.key
            program.stop()
            program.exits.clear()
            if role.port:
                program.start(servers, answer.key)
        program.check()
        self._member = self._member.model_copy(update={"exits": dict(program.exits)})

    def _update_followers(self, answer: Answer) -> None:
        role = answer.role
        is_answered = self.silent_s < RANK_TIMEOUT_S
        if role.is_stopping and is_answered:
            # Leave the followers running, because the coordinator needs them for its last snapshot.
            self._member = self._member.model_copy(update={"attempt": role.attempt})
            return
        # Stop the followers if the leader is unreachable, because their state directories may be reassigned to other
        # ranks.
        wanted = role.followers if is_answered else {}
        if role.attempt != self._member.attempt or wanted.keys() != self._member.followers.keys():
            self._followers.stop(waits_for_save=False)
            addresses = {number: self._start_follower(number, state, answer) for number, state in wanted.items()}
            self._member = self._member.model_copy(update={"attempt": role.attempt, "followers": addresses})
        self._followers.check()

    def _start_follower(self, partition: int, state: str, answer: Answer) -> str:
        name = f"server-{partition}"
        place = Place(partition, answer.role.partitions)
        listen = join_address(answer.host if self._is_on_one_machine else any_host(), 0)
        folder = self._folder / state if state else None
        follower = self._followers.start(name, answer.key, listen, folder, place)
        return join_address(answer.host, split_address(follower.wait_for_address())[1])

    def _update_worker(self, answer: Answer) -> None:
        role = answer.role
        servers = _server_addresses(answer)
        if role.port and (role.worker, servers, answer.key) != self._started_with:
            stop_processes(self._workers)
            self._started_with = role.worker, servers, answer.key
            self._workers = [] if role.worker is None else [self._start_worker(role.worker, servers, answer.key)]
        for worker in self._workers:
            if not self._supervisor.keep_running(worker):
                raise JobFailed(worker.exit_report())

    def _start_worker(self, plan: WorkerPlan, servers: str, key: str) -> LocalProcess:
        name = worker_name(self._member.rank)
        options = ["--server", servers, "--name", name, "--restarts", str(self._restarts)]
        options += "--processes", str(plan.processes)
        # Accepting any code is safe here, because only the user who started the run has the run's key.
        options += "--base", str(self._base), "--unrestricted", "--accept-code"
        # Set this thread's CPU affinity, which the worker inherits.
        bind_to_cores(plan.cores)
        environment = {LOCAL_RANK_VARIABLE: "0"}
        if plan.gpus:
            environment["CUDA_VISIBLE_DEVICES"] = ",".join(plan.gpus)
        return LocalProcess(name, self._logs, "paramserver.worker", *options, key=key, environment=environment)


def _server_addresses(answer: Answer) -> str:
    """Return the addresses at which a rank reaches all servers, the coordinator first."""
    addresses = [join_address(answer.coordinator, answer.role.port)]
    for peer in answer.role.peers:
        # A follower on the coordinator's machine reports a loopback address, which other machines cannot use.
        addresses.append(join_address(answer.coordinator, split_address(peer)[1]) if is_loopback(peer) else peer)
    return ",".join(addresses)
