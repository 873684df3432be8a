"""Real server and worker processes for tests, and a client that uses only the generated stubs."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import psutil

from paramserver.client.connection.status import Status
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.transport.grpc_channels import open_channel
from tests.support.processes.forked import Forked, Process
from tests.support.processes.gate import Gate

#: Nothing in these tests takes this long unless it hangs.
DEADLINE_S = 40.0

#: The states of a job that has not ended.
RUNNING = "statistics", "initialise", "train"

Array = np.ndarray[Any, Any]


def until(condition: Callable[[], Any], what: str, deadline_s: float = DEADLINE_S) -> Any:
    """Wait for a condition of another process to become true, and return it."""
    end = time.monotonic() + deadline_s
    pause = threading.Event()
    while not (found := condition()):
        assert time.monotonic() < end, f"still waiting for {what} after {deadline_s:g} s"
        pause.wait(0.01)
    return found


def subprocess_env(*roots: str) -> dict[str, str]:
    """Return the environment for a process that starts in another folder, with extra entries on its import path."""
    found = [*filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)), *roots]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, found))}
    # Our programs must silence gRPC by themselves.
    environment.pop("GRPC_VERBOSITY", None)
    return environment


def reserve_port(port: int = 0) -> socket.socket:
    """Return a socket that keeps the system from giving a port to others. A server can still listen on the port."""
    holder = socket.socket()
    try:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("", port))
    except (OSError, OverflowError):
        holder.close()
        raise
    return holder


def signal_family(process: Process, number: int) -> None:
    """Send a signal to a process and all its descendants. SIGSTOP then acts like a machine that freezes."""
    parent = psutil.Process(process.pid)
    for each in (parent, *parent.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            each.send_signal(number)


def has_ended(process: psutil.Process) -> bool:
    """Return whether a process has ended, even if no parent has collected its exit status."""
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def job_process(worker: Process) -> int:
    """Return the id of the process that computes for a worker, once there is one."""

    def children() -> list[str]:
        # The first child of a forked worker is its fork server.
        found = Path(f"/proc/{worker.pid}/task/{worker.pid}/children").read_text().split()
        return found[isinstance(worker, Forked) :]

    return int(until(children, "the job process")[-1])


class Cluster:
    """The processes of one test, and what they leave behind."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: list[Process] = []
        self.addresses: list[str] = []
        self.controls: list[Control] = []
        #: Package folders of another version, used by the processes that start from now on.
        self.version: list[str] = []
        self.gate = Gate(folder)
        self._reserved: list[socket.socket] = []

    def port(self, number: int = 0) -> int:
        """Return a port that no other test gets, even while its server is down."""
        self._reserved.append(reserve_port(number))
        return int(self._reserved[-1].getsockname()[1])

    def start(self, part: str, *arguments: str) -> Process:
        """Start the equivalent of `python -m paramserver.PART`, with its output in a file."""
        if self.version:
            return self.popen("-m", f"paramserver.{part}", *arguments)
        return self._start(Forked, part, "-P", "-m", f"paramserver.{part}", *arguments)

    def popen(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start Python with the packages of `version`, which may import modules of the tests."""
        return self._start(subprocess.Popen, "python", *arguments)

    def _start(self, how: type[Process], name: str, *arguments: str) -> Process:
        environment = subprocess_env(str(Path(__file__).parents[3]))
        environment["PYTHONPATH"] = os.pathsep.join([*self.version, environment["PYTHONPATH"]])
        with self._log(name).open("wb") as log:
            process = how([sys.executable, *arguments], cwd=self.folder, env=environment, stdout=log, stderr=log)
        self.processes.append(process)
        return process

    def server(self, listen: str = "127.0.0.1:0", *arguments: str) -> Control:
        """Start a server and return a client of it once it listens. It saves nothing unless it is given `--state`."""
        if not any(each.startswith("--state") for each in arguments):
            arguments = (*arguments, "--no-state")
        if listen == "127.0.0.1:0":
            listen = f"127.0.0.1:{self.port()}"
        address_file = self.folder / f"address-{len(self.processes)}"
        # Only this entry point can load the user's methods.
        part = "launch.local.server" if "--base" in arguments else "server"
        process = self.start(part, "--listen", listen, "--address-file", str(address_file), *arguments)
        until(lambda: address_file.exists() or process.poll() is not None, "the server's address")
        assert process.poll() is None, self.logs()
        address = address_file.read_text(encoding="utf-8")
        self.addresses.append(address)
        control = Control(address, process)
        self.controls.append(control)
        return control

    def worker(self, control: Control, name: str, *arguments: str) -> Process:
        """Start a worker; it has joined when the server's status names it."""
        return self.start("worker", "--server", control.address, "--name", name, "--base", str(self.folder), *arguments)

    def workers(self, control: Control, *names: str) -> list[Process]:
        """Start workers and wait until all of them have joined."""
        started = [self.worker(control, name) for name in names]
        control.joined(*names)
        return started

    def run(self, part: str, *arguments: str) -> tuple[int, str]:
        """Run `python -m paramserver.PART` to completion; return its exit status and its output."""
        command, path = [sys.executable, "-m", f"paramserver.{part}", *arguments], self._log(part)
        with path.open("wb") as log:
            process = Forked(command, cwd=self.folder, env=subprocess_env(), stdout=log, stderr=log)
        self.processes.append(process)
        return process.wait(DEADLINE_S), path.read_text(encoding="utf-8")

    def _log(self, part: str) -> Path:
        return self.folder / f"{len(self.processes)}-{part}.log"

    def logs(self) -> str:
        """Return the output of all processes."""
        return "\n".join(f"--- {path.name}\n{path.read_text()}" for path in sorted(self.folder.glob("*.log")))

    def end(self) -> None:
        """Stop all processes, and check that they ended cleanly and left nothing behind."""
        for control in self.controls:
            control.close()
        running = [process for process in self.processes if process.poll() is None]
        for process in running:
            signal_family(process, signal.SIGCONT)
            process.terminate()
        late = []
        for process in running:
            try:
                process.wait(DEADLINE_S)
            except subprocess.TimeoutExpired:
                late.append(process.args)
                process.kill()
                process.wait()
        listening = [*filter(listens, self.addresses)]
        for holder in self._reserved:
            holder.close()
        assert not late, f"did not end on SIGTERM: {late}\n{self.logs()}"
        assert not listening, f"still listened on: {listening}"
        assert "Traceback" not in self.logs(), self.logs()


def listens(address: str) -> bool:
    """Return whether host:port accepts connections."""
    if address.startswith("unix:"):
        return Path(address.removeprefix("unix:")).exists()
    host, port = address.rsplit(":", 1)
    with socket.socket() as probe:
        probe.settimeout(2)
        return probe.connect_ex((host, int(port))) == 0


class Control:
    """A client of one server."""

    def __init__(self, address: str, process: Process) -> None:
        self.address = address
        self.process = process
        # gRPC keeps one connection per address, and would otherwise reuse the one to a killed server.
        self.channel = open_channel(address, [("grpc.use_local_subchannel_pool", 1)])
        self.stub = rpc.ControlServiceStub(self.channel)  # type: ignore[no-untyped-call]
        #: The version of θ as it was last returned.
        self.pulled = 0
        #: Whether the server still expects this client to fetch the result of a job that it has watched.
        self._has_result = False

    def close(self) -> None:
        self.channel.close()

    def submit(self, job: dict[str, Any], job_id: str = "") -> None:
        if self._has_result:
            # Otherwise the server would let the next job wait for two seconds.
            self._has_result = False
            with contextlib.suppress(grpc.RpcError):
                list(self.stub.Pull(pb.PullRequest(), timeout=DEADLINE_S))
        request = pb.SubmitRequest(job_id=job_id or uuid.uuid4().hex, job_json=json.dumps(job))
        self.stub.Submit(request, timeout=DEADLINE_S)

    def status(self) -> Status:
        return Status(self.stub.Status(pb.StatusRequest(), timeout=DEADLINE_S))

    def running(self) -> bool:
        return self.status().state in RUNNING

    def joined(self, *names: str) -> None:
        until(lambda: set(names) <= {w.name for w in self.status().workers}, f"{names} to join")

    def when_open(self) -> None:
        """Wait until all partitions are connected."""
        until(lambda: all(p.ready for p in self.status().partitions), "all partitions")

    def watch(self) -> Iterator[Status]:
        for reply in self.stub.Watch(pb.WatchRequest(), timeout=DEADLINE_S):
            yield Status(reply.status)

    def when(self, condition: Callable[[Status], bool]) -> Status:
        """Return the first status for which the condition holds; the job must still be running."""

        def holds() -> Status | None:
            status = self.status()
            if condition(status):
                return status
            assert status.state in RUNNING, f"{status.state}: {status.reason}"
            return None

        found: Status = until(holds, "a status")
        return found

    def finish(self) -> Status:
        """Wait for the end of the job and return its last status."""
        *_, last = self.watch()
        self._has_result = True
        return last

    def finish_across_restarts(self) -> Status:
        """Wait for the end of a job across server restarts, and return the last status."""

        def ended() -> Status | None:
            with contextlib.suppress(grpc.RpcError):
                status = self.status()
                return None if status.state in RUNNING else status
            return None

        found: Status = until(ended, "the end of the job")
        return found

    def train(self, job: dict[str, Any]) -> Status:
        """Run a job that is expected to succeed."""
        self.submit(job)
        last = self.finish()
        assert last.state == "done", last.reason
        return last

    def theta(self) -> dict[str, Array]:
        """Return the parameters as the server holds them now."""
        self._has_result = False
        replies = list(self.stub.Pull(pb.PullRequest(), timeout=DEADLINE_S))
        self.pulled = replies[0].version
        flat = np.frombuffer(b"".join(reply.payload for reply in replies), replies[0].dtype)
        tensors, start = {}, 0
        for tensor in replies[0].layout.tensors:
            size = int(np.prod(tensor.shape, dtype=np.int64))
            tensors[tensor.name] = flat[start : start + size].reshape(tuple(tensor.shape))
            start += size
        assert start == flat.size
        return tensors

    def bits(self) -> bytes:
        """Return the parameters as bytes, for an exact comparison."""
        return b"".join(tensor.tobytes() for tensor in self.theta().values())
