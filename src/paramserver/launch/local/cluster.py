"""Server and worker processes on this machine, which end with the process that started them."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self

from paramserver.client.connection.client import Client
from paramserver.models.loading.user_code import check_may_start
from paramserver.system.processes import LONGEST_START_S
from paramserver.system.supervisor import MAX_RESTARTS, LocalProcess, Supervisor
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.errors import JobFailed, RequestError, did_you_mean
from paramserver.wire.security.keys import ensure_signing_key, key_beside, new_key, use_key_for, write_key
from paramserver.wire.tensors.partitions import ALONE, Place
from paramserver.worker.options import TRANSPORTS

#: How long a process may take to start.
START_S = LONGEST_START_S
#: Time between SIGTERM and SIGKILL.
GRACE_S = 5.0
#: Workers alternate between the transports auto and stream.
MIXED = "mixed"

#: Limit for the number of workers, and of servers.
MOST_PROCESSES = 1024

_POLL_S = 0.01


def check_transport(transport: str) -> None:
    """Check the name of a transport.

    Raises:
        RequestError: if it is unknown.
    """
    if transport not in (*TRANSPORTS, MIXED):
        raise RequestError(
            f"transport is {transport!r}, allowed are {', '.join(TRANSPORTS)}{did_you_mean(transport, TRANSPORTS)}"
        )


def check_counts(workers: int, servers: int = 1) -> None:
    """Check numbers of processes.

    Raises:
        RequestError: if one is below 1 or above `MOST_PROCESSES`.
    """
    for name, count in (("workers", workers), ("servers", servers)):
        if count < 1:
            raise RequestError(f"{name} is {count}, allowed are 1 and more")
        if count > MOST_PROCESSES:
            raise RequestError(f"{name} is {count}, allowed are up to {MOST_PROCESSES} on one machine")


class Others(NamedTuple):
    """How one server connects to workers and servers that other processes start, perhaps on other machines."""

    #: Where the server listens for them, as `host:port`.
    listen: str
    #: The key that they have; empty if they use none.
    key: str
    place: Place = ALONE
    #: The addresses of the followers, if this is their coordinator.
    peers: Sequence[str] = ()


class LocalCluster:
    """A context manager that runs a server and workers on this machine, and stops them at the end.

    The processes run any code that a job names, so they accept only a key of their own, `key`. This program uses it
    by itself. Other programs of yours find it if they connect to `@LOGS/server.address`.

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
            `auto`, which is shm if possible. With `mixed`, workers alternate between auto and stream.
        servers: number of server processes, which share the parameters. Jobs need the same `server.partitions`.
        others: workers and servers that other processes start.

    Raises:
        RequestError: if the transport is unknown.
        JobFailed: on entry, if the server does not start. The message includes the end of its log.
    """

    def __init__(
        self,
        workers: int = 2,
        logs: Path | None = None,
        base: Path | None = None,
        state: Path | None = None,
        restarts: int = MAX_RESTARTS,
        transport: str = "auto",
        servers: int = 1,
        others: Others | None = None,
    ) -> None:
        check_may_start("LocalCluster()")
        check_transport(transport)
        self._transport = transport
        self._partitions = servers
        self._own_logs: TemporaryFolder | None = None
        if logs is None:
            self._own_logs = TemporaryFolder()
            logs = self._own_logs.path
        self._logs = logs
        self._count, self._base, self._state = workers, base or Path.cwd(), state
        self._others = others
        self._supervisor = Supervisor(self._logs / "supervisor.log", restarts)
        #: In descending order of their partitions, the coordinator last.
        self._servers: list[LocalProcess] = []
        self._addresses: list[str] = []
        self._workers: list[LocalProcess] = []
        #: The only key that these processes accept.
        self.key = new_key() if others is None else others.key
        #: Address of the server, or of the coordinator; set on entry.
        self.address = ""

    def __enter__(self) -> Self:
        ensure_signing_key()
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
            peers.insert(0, self._wait_for(self._launch_server(partition)))
        coordinator = self._launch_server(0, peers)
        if not peers and self._others is None:
            # Processes take about a second to start, so the workers do not wait for the server.
            self._start_workers(f"@{self._address_file(coordinator.name)}")
            self.address = self._wait_for(coordinator)
        else:
            self.address = self._wait_for(coordinator)
            self._start_workers(",".join([self.address, *peers]))

    def _start_workers(self, servers: str) -> None:
        for number in range(self._count):
            name = f"worker-{number}"
            transport = ("auto", "stream")[number % 2] if self._transport == MIXED else self._transport
            arguments = "--server", servers, "--name", name, "--transport", transport
            self._workers.append(self._launch(name, "paramserver.worker", *arguments))

    def __exit__(self, *_: object) -> None:
        self.stop()

    def wait_for_workers(self, client: Client) -> None:
        """Wait until the workers have joined the server, for `START_S` seconds at most.

        Workers that have died too often do not count.

        Raises:
            JobFailed: if the server or all workers die.
        """
        deadline = time.monotonic() + START_S
        while time.monotonic() < deadline:
            self.check()
            if len(client.status().workers) >= sum(map(self._supervisor.keep_running, self._workers)):
                return
            time.sleep(_POLL_S)

    def check(self) -> None:
        """Restart processes that have died. Call this often.

        Raises:
            JobFailed: if the server or all workers have died too often.
        """
        for server in self._servers:
            # Without a state directory a restarted server would not have the job.
            if not server.alive and not (self._state and self._supervisor.keep_running(server)):
                raise JobFailed(server.exit_report())
        usable = [self._supervisor.keep_running(worker) for worker in self._workers]
        if self._workers and not any(usable):
            raise JobFailed("\n".join(worker.exit_report() for worker in self._workers))

    def pids(self) -> dict[str, int]:
        """Return the ids of the running processes by name: `server` (or `server-0`, …), `worker-0`, …"""
        members = (*reversed(self._servers), *self._workers)
        return {member.name: member.process.pid for member in members if member.alive}

    def stop(self) -> None:
        """Stop the workers, then the servers, with SIGTERM and, after `GRACE_S` seconds or Ctrl-C, with SIGKILL.

        The coordinator stops before the other servers, because it needs them for its last snapshot.
        """
        coordinator = self._servers[self._partitions - 1 :]
        others = self._servers[: self._partitions - 1]
        try:
            for group in (self._workers, coordinator, others):
                for member in group:
                    member.process.terminate()
                deadline = time.monotonic() + GRACE_S
                for member in group:
                    try:
                        member.process.wait(max(0.0, deadline - time.monotonic()))
                    except subprocess.TimeoutExpired:
                        member.process.kill()
        finally:
            members = (*self._workers, *coordinator, *others)
            for member in members:
                member.process.kill()
            for member in members:
                member.process.wait()
            for address in self._addresses:
                use_key_for(address, "")
            # Other workers keep the key while they wait for the next start.
            if self._others is None:
                for file in self._logs.glob(key_beside(self._address_file("server*")).name):
                    file.unlink(missing_ok=True)
            if self._own_logs is not None:
                self._own_logs.remove()

    def _address_file(self, name: str) -> Path:
        return self._logs / f"{name}.address"

    def _launch(self, name: str, module: str, *arguments: str) -> LocalProcess:
        code = "--base", str(self._base), "--unrestricted"
        return LocalProcess(name, self._logs, module, *arguments, *code, key=self.key)

    def _launch_server(self, partition: int, peers: Sequence[str] = ()) -> LocalProcess:
        """Start a server. The coordinator gets the addresses of its `peers`."""
        is_alone = self._partitions == 1
        name = "server" if is_alone else f"server-{partition}"
        listen, place = "127.0.0.1:0", Place(partition, self._partitions)
        if self._others is not None:
            listen, _, place, peers = self._others
            name = f"server-{place.partition}" if place.partition else name
        self._address_file(name).unlink(missing_ok=True)
        # Only other programs need the file. If the disk is full, the server says so.
        if self.key and not (self._others and place.partition):
            with suppress(OSError):
                write_key(key_beside(self._address_file(name)), self.key, replace=True)
        arguments = ["--listen", listen, "--address-file", str(self._address_file(name))]
        if place != ALONE:
            arguments += "--partition", f"{place.partition}/{place.partitions}"
        if peers:
            arguments += "--peers", ",".join(peers)
        if self._state is not None:
            arguments += "--state", str(self._state if is_alone else self._state / name)
        self._servers.append(self._launch(name, "paramserver.launch.local.server", *arguments))
        return self._servers[-1]

    def _wait_for(self, server: LocalProcess) -> str:
        """Return the address of a server once it listens."""
        file, deadline = self._address_file(server.name), time.monotonic() + START_S
        while not file.exists():
            if not server.alive:
                raise JobFailed(server.exit_report())
            if time.monotonic() > deadline:
                raise JobFailed(f"{server.name} has not started within {START_S:g} s; see {self._logs}")
            time.sleep(_POLL_S)
        port = file.read_text(encoding="utf-8").strip().rpartition(":")[2]
        # Workers and clients look for a restarted server at the same address.
        _, listen, *others = server.arguments
        server.arguments = ("--listen", f"{listen.rpartition(':')[0]}:{port}", *others)
        address = f"127.0.0.1:{port}"
        self._addresses.append(address)
        use_key_for(address, self.key)
        return address
