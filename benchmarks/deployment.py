"""Servers and workers on the machines of a `Network`, and a client for them in this process."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from benchmarks.machines import Machine, Process
from paramserver.client.connection.updates import Update
from paramserver.training.client import Client
from paramserver.wire.errors import JobFailed
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.address import DEFAULT_PORT


class Deployment(AbstractContextManager["Deployment"]):
    """Starts a server on each of `servers`, the coordinator first. Logs go to `folder`.

    The key of this process must be in its environment, which the machines inherit. Processes end with their machines.

    Args:
        base: the folder with the code that jobs may use.
        options: further options of `paramserver serve`. Relative paths are in the home folder of its machine.
    """

    def __init__(self, servers: Sequence[Machine], folder: Path, base: Path, options: Sequence[object] = ()) -> None:
        self._folder, self._base = folder, base
        self.addresses = [machine.at(DEFAULT_PORT) for machine in servers]
        #: The processes that are expected to run, by name.
        self.processes: dict[str, Process] = {}
        self._commands: dict[str, tuple[Machine, Sequence[object]]] = {}
        for number, machine in enumerate(servers):
            everywhere = "[::]" if ":" in machine.host else "0.0.0.0"
            words = ["serve", "--listen", f"{everywhere}:{DEFAULT_PORT}", "--partition", f"{number}/{len(servers)}"]
            peers = ["--peers", ",".join(self.addresses[1:])] if number == 0 and len(servers) > 1 else []
            words += [] if "--state" in options else ["--no-state"]
            self._start(f"server{number}", machine, [*words, "--base", base, *peers, *options])
        self._forwarded = servers[0].forward(DEFAULT_PORT)
        self.client = Client(lambda: self._forwarded, timeout_s=300.0, check=self.check)

    def __exit__(self, *_: object) -> None:
        self.client.close()

    def work(
        self, name: str, machine: Machine, processes: int = 1, options: Sequence[object] = (), site: Path | None = None
    ) -> Process:
        """Start a worker with a number of computing processes, and further options of `paramserver work`.

        `site` is the folder with the worker's own data, if it has any.
        """
        folder = ["--site", site] if site else ["--base", self._base]
        words = ["work", "--server", ",".join(self.addresses), "--name", name, *folder]
        return self._start(name, machine, [*words, *(["--processes", processes] if processes > 1 else []), *options])

    def kill(self, name: str) -> None:
        """Kill a process."""
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def stop(self, name: str) -> int:
        """End a process with SIGTERM, and return its exit status."""
        process = self.processes.pop(name)
        process.terminate()
        return process.wait()

    def kill_machine(self, machine: Machine) -> None:
        """Kill a machine with all its processes, and boot it again without them."""
        machine.kill()
        machine.boot()
        self.processes = {name: each for name, each in self.processes.items() if self._commands[name][0] is not machine}
        if self._commands["server0"][0] is machine:
            self._forwarded = machine.forward(DEFAULT_PORT)

    def restart(self) -> None:
        """Restart the processes that were killed."""
        for name in self._commands.keys() - self.processes.keys():
            self._start(name, *self._commands[name])

    def wait_for_workers(self) -> None:
        """Return when the workers that are expected to run, and no others, have joined."""
        expected = {name for name in self.processes if not name.startswith("server")}
        while {worker.name for worker in self.client.status().workers} != expected:
            self.check()
            time.sleep(0.05)

    def train(self, job: Job, on_update: Callable[[Update], None] = lambda _: None) -> Update:
        """Run a job. Return its last update, with all points of the history.

        Raises:
            JobFailed: if the job fails or a process ends.
        """
        self.client.submit(job)
        points = []
        for update in self.client.watch():
            points += update.points
            on_update(update)
        if update.state == "failed":
            raise JobFailed(update.status.reason)
        return Update(update.status, points)

    def check(self) -> None:
        """Raise `JobFailed` if a process has ended."""
        for name, process in self.processes.items():
            if process.poll() is not None:
                raise JobFailed(f"{name} has ended with status {process.returncode}:\n{self.log(name)[-3000:]}")

    def log(self, name: str) -> str:
        """Return what a process has printed."""
        return (self._folder / f"{name}.log").read_text(encoding="utf-8")

    def _start(self, name: str, machine: Machine, words: Sequence[object]) -> Process:
        self._commands[name] = machine, words
        with (self._folder / f"{name}.log").open("ab") as log:
            self.processes[name] = machine.start(["paramserver", *words], cwd=machine.home, stdout=log, stderr=log)
        return self.processes[name]
