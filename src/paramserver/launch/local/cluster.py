"""Server and worker processes on this machine, which end with the process that started them."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Self

from paramserver.client.connection.client import ControlClient
from paramserver.launch.local.processes import START_TIMEOUT_S, wait_until
from paramserver.launch.local.server_group import ServerGroup, ServerProcess
from paramserver.models.loading.start_guard import check_may_start
from paramserver.system.new_files import write_text
from paramserver.system.supervisor import MAX_RESTARTS, LocalProcess, Supervisor
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.errors import JobFailed, RequestError, did_you_mean
from paramserver.wire.security.keys import key_beside, new_key, write_key
from paramserver.wire.tensors.partitions import Place
from paramserver.worker.options import TRANSPORTS, WorkerOptions

#: Limit for the number of workers, and of servers.
MAX_PROCESSES = 1024


def check_transport(transport: str) -> None:
    """Check the name of a transport.

    Raises:
        RequestError: if it is unknown.
    """
    if transport not in TRANSPORTS:
        raise RequestError(
            f"transport is {transport!r}, allowed are {', '.join(TRANSPORTS)}{did_you_mean(transport, TRANSPORTS)}"
        )


def check_counts(workers: int, servers: int = 1) -> None:
    """Check numbers of processes.

    Raises:
        RequestError: if one is below 1 or above `MAX_PROCESSES`.
    """
    for name, count in (("workers", workers), ("servers", servers)):
        if count < 1:
            raise RequestError(f"{name} is {count}, allowed are 1 and more")
        if count > MAX_PROCESSES:
            raise RequestError(f"{name} is {count}, allowed are up to {MAX_PROCESSES} on one machine")


class LocalCluster:
    """A context manager that runs a server and workers on this machine, and stops them at the end.

    The processes run any code that a job names, so they accept only a key of their own. `address` has the form `@FILE`,
    with which every process of yours on this machine finds the servers and that key. For programs that pull and push,
    pass `workers=0`, and give `address` to your threads or processes. Without `with`, call `start` and `stop`.

    Example:
        >>> import paramserver as ps
        >>> with ps.LocalCluster(workers=2) as cluster:
        ...     result = ps.train("linear_regression", "builtin:linear", steps=5, server=cluster.address)
        >>> result.status
        'done'

    Args:
        workers: number of worker processes.
        logs: an existing directory for one log file per process; by default a temporary one.
        base: directory for relative paths of jobs; by default the working directory.
        state: state directory of the server. With it, a server that dies is restarted and continues its job. Several
            servers have one subdirectory each.
        restarts: maximum number of restarts of each process.
        transport: how workers exchange tensors with the server: `shm` (shared memory), `stream` (TCP), `grpc`, or
            `auto`, which is shm if possible.
        servers: number of server processes, which share the parameters.

    Raises:
        RequestError: if the transport is unknown.
        JobFailed: on entry, if the server does not start. The message includes the end of its log.
    """

    _is_for_one_job = False

    def __init__(
        self,
        workers: int = 2,
        logs: str | Path | None = None,
        base: str | Path | None = None,
        state: str | Path | None = None,
        restarts: int = MAX_RESTARTS,
        transport: str = "auto",
        servers: int = 1,
    ) -> None:
        check_may_start("LocalCluster()")
        check_transport(transport)
        self._transport = transport
        self._partitions = servers
        self._cleanup = ExitStack()
        self._logs = Path(logs or self._cleanup.enter_context(TemporaryFolder()))
        self._worker_count = workers
        self._base = Path(base or Path.cwd())
        self._state = None if state is None else Path(state)
        self._supervisor = Supervisor(self._logs / "supervisor.log", restarts)
        self._servers = ServerGroup(self._logs, self._base, self._supervisor)
        self._workers: list[LocalProcess] = []
        #: The only key that these processes accept.
        self.key = new_key()
        #: The network address of each server, the coordinator first; empty until the start. They accept only `key`.
        self.servers: list[str] = []
        self._address = ""
        self._is_stopped = False

    @property
    def address(self) -> str:
        """The address for `connect`, `Client`, `train` and `--server`."""
        if not self._address:
            raise RequestError("the cluster has not started: use it in a `with` block, or call its start()")
        return self._address

    def start(self) -> Self:
        """Start the processes without a `with` block, and return the cluster once its servers listen.

        Raises:
            RequestError: outside the main thread, or if the cluster was stopped.
        """
        if threading.current_thread() is not threading.main_thread():
            raise RequestError(
                "a cluster's processes end with the thread that has started them: call start() in the main thread, or "
                "use the cluster in a `with` block"
            )
        return self.__enter__()

    def __enter__(self) -> Self:
        if self._is_stopped:
            raise RequestError("this cluster was stopped, and cannot start again: create a new LocalCluster")
        if self._address:
            return self
        try:
            self._start()
        except BaseException:
            self.stop()
            raise
        return self

    def _start(self) -> None:
        peers: list[str] = []
        # The coordinator starts last, because it needs the addresses of the others.
        for partition in reversed(range(1, self._partitions)):
            follower = self._start_server(partition)
            peers.insert(0, follower.wait_and_use_key(self._cleanup))
        coordinator = self._start_server(0, peers)
        if not peers:
            # Start the workers without waiting for the server, because each process takes about a second to start.
            self._start_workers(f"@{coordinator.address_file.absolute()}")
        self.servers = [coordinator.wait_and_use_key(self._cleanup), *peers]
        if peers:
            self._start_workers(",".join(self.servers))
        self._address = self.servers[0] if self._is_for_one_job else self._write_address_file()

    def _write_address_file(self) -> str:
        """Write the addresses of all servers to a file with the key beside it, and return `@FILE`."""
        file = self._logs.absolute() / "cluster.address"
        try:
            write_key(key_beside(file), self.key, replace=True)
            self._cleanup.callback(key_beside(file).unlink, missing_ok=True)
            write_text(file, ",".join(self.servers))
        except OSError:
            # On a full disk, at least this process can connect.
            return ",".join(self.servers)
        return f"@{file}"

    def _start_workers(self, servers: str) -> None:
        for number in range(self._worker_count):
            self._workers.append(self._start_worker(f"worker-{number}", servers, self._transport))

    def _start_worker(self, name: str, servers: str, transport: str) -> LocalProcess:
        base = str(Path(self._base).absolute())
        if self._is_for_one_job:
            options = WorkerOptions(servers, name, base, is_unrestricted=True, transport=transport)
            return LocalProcess(name, self._logs, "paramserver.worker.job_process", options.to_json(), key=self.key)
        arguments = "--server", servers, "--name", name, "--transport", transport, "--base", base
        # With --accept-code, a job file in another folder than `base` brings its files.
        trust = "--unrestricted", "--accept-code"
        return LocalProcess(name, self._logs, "paramserver.worker", *arguments, *trust, key=self.key)

    def __exit__(self, *_: object) -> None:
        self.stop()

    def wait_for_workers(self, client: ControlClient) -> None:
        """Wait until the workers have joined the server, for `START_TIMEOUT_S` seconds at most.

        Workers that have died too often do not count.

        Raises:
            JobFailed: if the server or all workers die.
        """

        def have_joined() -> bool:
            self.check()
            return len(client.status().workers) >= sum(map(self._supervisor.keep_running, self._workers))

        wait_until(have_joined, timeout_s=START_TIMEOUT_S)

    def check(self) -> None:
        """Restart processes that have died. Call this often.

        Raises:
            JobFailed: if the server or all workers have died too often.
        """
        self._servers.check()
        usable = [self._supervisor.keep_running(worker) for worker in self._workers]
        if self._workers and not any(usable):
            raise JobFailed("\n".join(worker.exit_report() for worker in self._workers))

    def pids(self) -> dict[str, int]:
        """Return the ids of the running processes by name: `server` (or `server-0`, …), `worker-0`, …"""
        members = (*reversed(self._servers.processes.values()), *self._workers)
        return {member.name: member.process.pid for member in members if member.alive}

    def stop(self) -> None:
        """Stop the workers, and then the servers.

        With `state`, this waits until the servers have saved their job, for up to ten minutes or until a second Ctrl-C.
        """
        self._is_stopped = True
        with self._cleanup:
            self._servers.stop(self._workers)

    def _start_server(self, partition: int, peers: Sequence[str] = ()) -> ServerProcess:
        """Start a server. The coordinator gets the addresses of its `peers`."""
        name = "server"
        state = self._state
        if self._partitions > 1:
            name = f"server-{partition}"
            if state is not None:
                state = state / name
        key_file = key_beside(self._logs / f"{name}.address")
        place = Place(partition, self._partitions)
        # Ignore write errors: only other programs need the key file, and the server reports a full disk itself.
        with suppress(OSError):
            write_key(key_file, self.key, replace=True)
            self._cleanup.callback(key_file.unlink, missing_ok=True)
        is_for_one_job = self._is_for_one_job and partition == 0
        return self._servers.start(name, self.key, "127.0.0.1:0", state, place, peers, is_for_one_job)


class OneJobCluster(LocalCluster):
    """The processes of one run. The server refuses a second job, and each worker runs only that job."""

    _is_for_one_job = True
