"""Server and worker processes on this machine, which end with the process that started them."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, Self

from paramserver.client.client import Client
from paramserver.client.local.process import LocalProcess
from paramserver.client.local.supervisor import MAX_RESTARTS, Supervisor
from paramserver.data.user.user_code import check_may_start
from paramserver.wire.errors import JobFailed, RequestError, nearest
from paramserver.wire.security import ensure_key, new_key, own_key, use_key_for
from paramserver.worker.session import TRANSPORTS

#: Longest start of a process.
START_S = 30.0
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
            f"transport is {transport!r}, allowed are {', '.join(TRANSPORTS)}{nearest(transport, TRANSPORTS)}"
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
    """Workers that other processes start, perhaps on other machines."""

    #: Where the server listens for them, as `host:port`.
    listen: str
    #: Their number; 0 if it is unknown.
    number: int


class LocalCluster:
    """A context manager that runs a server and workers on this machine, and stops them at the end.

    Args:
        workers: number of worker processes.
        logs: an existing directory for one log file per process; by default a temporary one.
        base: directory for relative paths of jobs; by default the working directory.
        state: state directory of the server. With it, a server that dies is restarted and continues its job. Several
            servers have one subdirectory each.
        restarts: how often each process is restarted.
        transport: how workers exchange tensors with the server: `shm` (shared memory), `stream` (TCP), `grpc`, or
            `auto`, which is shm if possible. With `mixed`, workers alternate between auto and stream.
        servers: number of server processes, which share the parameters. Jobs need the same `server.partitions`.
        others: workers beside those of this cluster.

    Raises:
        RequestError: if the transport is unknown.
        JobFailed: on entry, if the server does not start. The message has the end of its log.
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
        self._has_own_logs = logs is None
        self._logs = logs or Path(tempfile.mkdtemp(prefix="paramserver-"))
        self._count, self._base, self._state = workers, base or Path.cwd(), state
        self._others = others
        self._supervisor = Supervisor(self._logs / "supervisor.log", restarts)
        #: In descending order of their partitions, the coordinator last.
        self._servers: list[LocalProcess] = []
        self._workers: list[LocalProcess] = []
        #: A separate key for these processes if the user has turned keys off. If empty, they use the user's key.
        self._key = ""
        #: Address of the server, or of the coordinator; set on entry.
        self.address = ""

    def __enter__(self) -> Self:
        ensure_key()
        if self._others is None and own_key() is None:
            # The workers run any code, and every account of this machine can reach the port.
            self._key = new_key()
        try:
            if self._partitions == 1 and self._others is None:
                # Processes take about a second to start, so the workers do not wait for the server.
                server = self._launch_server(0, [])
                self._start_workers([f"@{self._address_file(server)}"])
                self.address = self._wait_for(server)
            else:
                self._start_one_after_the_other()
        except BaseException:
            self.stop()
            raise
        return self

    def _start_one_after_the_other(self) -> None:
        addresses: list[str] = []
        # The coordinator starts last, because it needs the addresses of the others.
        for partition in reversed(range(self._partitions)):
            addresses.insert(0, self._wait_for(self._launch_server(partition, addresses)))
        self.address = addresses[0]
        self._start_workers(addresses)

    def _start_workers(self, addresses: Sequence[str]) -> None:
        for number in range(self._count):
            name = f"worker-{number}"
            arguments = (
                "--unrestricted",
                "--server",
                ",".join(addresses),
                "--name",
                name,
                "--base",
                str(self._base),
                "--transport",
                ("auto", "stream")[number % 2] if self._transport == MIXED else self._transport,
            )
            self._workers.append(LocalProcess(name, self._logs, "paramserver.worker", *arguments, key=self._key))

    def __exit__(self, *_: object) -> None:
        self.stop()

    def wait_for_workers(self, client: Client) -> None:
        """Wait until the workers have joined the server, for `START_S` seconds at most.

        Workers that have died too often do not count.

        Raises:
            JobFailed: if the server or all workers die.
        """
        deadline = time.monotonic() + START_S
        others = 0 if self._others is None else self._others.number
        while time.monotonic() < deadline:
            self.check()
            if len(client.status().workers) >= others + sum(map(self._supervisor.keep_running, self._workers)):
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
            for server in self._servers:
                use_key_for(_listens_at(server), "")
            if self._has_own_logs:
                shutil.rmtree(self._logs, ignore_errors=True)

    def _address_file(self, server: LocalProcess) -> Path:
        return self._logs / f"{server.name}.address"

    def _launch_server(self, partition: int, others: list[str]) -> LocalProcess:
        """Start a server. `others` are the addresses of the higher partitions."""
        state, name = self._state, "server"
        place: tuple[str, ...] = ()
        if self._partitions > 1:
            name = f"server-{partition}"
            place = ("--partition", f"{partition}/{self._partitions}")
            if partition == 0:
                place += ("--peers", ",".join(others))
            state = None if state is None else state / name
        file = self._logs / f"{name}.address"
        file.unlink(missing_ok=True)
        keep = place if state is None else (*place, "--state", str(state))
        listen = "127.0.0.1:0" if self._others is None else self._others.listen
        code = ("--base", str(self._base), "--unrestricted")
        arguments = ("--listen", listen, "--address-file", str(file), *code, *keep)
        server = LocalProcess(name, self._logs, "paramserver.client.local.server", *arguments, key=self._key)
        self._servers.append(server)
        return server

    def _wait_for(self, server: LocalProcess) -> str:
        """Return the address of a server once it listens."""
        port = _wait_for_address(server, self._address_file(server)).rpartition(":")[2]
        # Workers and clients look for a restarted server at the same address.
        _, listen, *others = server.arguments
        server.arguments = ("--listen", f"{listen.rpartition(':')[0]}:{port}", *others)
        use_key_for(_listens_at(server), self._key)
        return f"127.0.0.1:{port}"


def _listens_at(server: LocalProcess) -> str:
    """Return the address in the arguments of a server."""
    return server.arguments[1]


def _wait_for_address(process: LocalProcess, file: Path) -> str:
    """Return the address that a process writes to a file when it listens."""
    deadline = time.monotonic() + START_S
    while not file.exists():
        if time.monotonic() > deadline:
            raise JobFailed(f"{process.name} has not started within {START_S:g} s; see {file.parent}")
        try:
            # A pause that ends at once if the process dies.
            process.process.wait(_POLL_S)
        except subprocess.TimeoutExpired:
            continue
        raise JobFailed(process.exit_report())
    return file.read_text(encoding="utf-8").strip()
