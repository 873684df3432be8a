"""Starts the processes of a run, and restarts them as a supervisor would."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil

from benchmarks.machines import Machine, Network, Unavailable
from tests.chaos.history.events import History
from tests.chaos.history.scenario import RANKS, Scenario

ROOT = Path(__file__).parents[3]
#: Below the range from which Linux chooses the ports of outgoing connections.
FIRST_PORT = 20_000


def why_no_namespaces() -> str:
    """Return why this host cannot emulate machines; empty if it can."""
    try:
        with tempfile.TemporaryDirectory() as folder, Network(Path(folder)) as network:
            network.add()
    except Unavailable as error:
        return str(error)
    return ""


class Node:
    """A command, and the process that currently runs it. Without a machine, it runs on this host."""

    def __init__(self, name: str, folder: Path, machine: Machine | None) -> None:
        self.name = name
        self.folder = folder
        self.machine = machine
        self.state = folder / f"{name}.state"
        #: A server writes this file when it is ready.
        self.address_file = folder / f"{name}.address"
        self.command: list[str] = []
        self.process: subprocess.Popen[bytes] | None = None
        self.started_at = 0.0
        #: The number of faults that keep the process from being restarted.
        self.holds = 0
        self.has_finished = False

    def start(self) -> None:
        # All processes find the same key in this home folder.
        env = {"HOME": str(self.folder), "XDG_CONFIG_HOME": str(self.folder), "OPENBLAS_NUM_THREADS": "1"}
        self.started_at = time.monotonic()
        self.address_file.unlink(missing_ok=True)
        with (self.folder / f"{self.name}.log").open("ab") as log:
            # If a process group loses its shell while a member is stopped, the kernel sends SIGHUP to all of it.
            options: dict[str, Any] = {"stdout": log, "stderr": log, "start_new_session": True}
            if self.machine is not None:
                self.process = self.machine.start(self.command, env, ROOT, **options)
            else:
                # The process must not outlive a runner that is killed.
                command = ["setpriv", "--pdeathsig", "KILL", *self.command]
                self.process = subprocess.Popen(command, env=os.environ | env, cwd=ROOT, **options)

    def send(self, number: int) -> None:
        if self.process is not None:
            self.process.send_signal(number)

    def kill(self) -> None:
        if self.process is not None:
            self.process.send_signal(signal.SIGKILL)
            self.process.wait()
            self.process = None

    def is_stopped(self) -> bool:
        return self.process is not None and psutil.Process(self.process.pid).status() == psutil.STATUS_STOPPED


class Cluster:
    """The servers, the ranks and the observer of a run. `cleanup` ends them all."""

    def __init__(self, scenario: Scenario, folder: Path, cleanup: ExitStack) -> None:
        self.history = History(folder)
        network = None if scenario.placement == "local" else cleanup.enter_context(Network(folder))

        def add(name: str, neighbour: Node | None = None) -> Node:
            if neighbour is not None and scenario.placement == "mixed":
                node = Node(name, folder, neighbour.machine)
            else:
                node = Node(name, folder, None if network is None else network.add())
            cleanup.callback(node.kill)
            return node

        self.servers = [add(f"server{number}") for number in range(scenario.servers)]
        self.ranks = [add(f"rank{rank}", self.servers[-rank]) for rank in range(RANKS)]
        programs = [*self.ranks, add("observer")]
        self.nodes = {node.name: node for node in self.servers + programs}

        loopback = "127." + ".".join(str(random.SystemRandom().randint(1, 254)) for _ in range(3))
        hosts = [server.machine.host if server.machine else loopback for server in self.servers]
        addresses = [f"{host}:{FIRST_PORT + number}" for number, host in enumerate(hosts)]
        for number, server in enumerate(self.servers):
            server.command = [sys.executable, "-m", "paramserver.cli", "serve", "--listen", addresses[number]]
            server.command += ["--state", str(server.state), "--address-file", str(server.address_file)]
            if scenario.servers > 1:
                server.command += ["--partition", f"{number}/{scenario.servers}"]
        if scenario.servers > 1:
            self.servers[0].command += ["--peers", ",".join(addresses[1:])]
        for node in programs:
            arguments = str(folder), ",".join(addresses), node.name
            node.command = [sys.executable, "-m", "tests.chaos.history.program", *arguments]

    def wait(self, timeout_s: float, until: Callable[[], object] = bool) -> bool:
        """Keep the processes running until a condition holds or the time is over. Return whether it holds."""
        deadline = time.monotonic() + timeout_s
        while not until():
            if time.monotonic() >= deadline:
                return False
            for node in self.nodes.values():
                if node.process is None and not node.holds and not node.has_finished:
                    node.start()
            time.sleep(0.03)
            for node in self.nodes.values():
                self._notice_exit(node)
        return True

    def _notice_exit(self, node: Node) -> None:
        if node.process is None or (status := node.process.poll()) is None:
            return
        node.process = None
        node.has_finished = status == 0 and node in self.ranks
        if not node.has_finished:
            self.history.record("exit", process=node.name, status=status, began=node.started_at)
