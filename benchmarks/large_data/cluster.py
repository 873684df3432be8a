"""Servers, workers and clients as processes whose memory, reads and processor time are sampled."""

from __future__ import annotations

import math
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from unittest import mock

import psutil

from benchmarks.large_data.table import MB, size_mb
from benchmarks.memory import family
from paramserver import Client
from paramserver.client.connection.status import Status

SAMPLE_EVERY_S = 0.05
#: Finding a process's children is slow, so it is done less often.
LIST_CHILDREN_EVERY_S = 1.0
DEADLINE_S = 1800
STATUS_TIMEOUT_S = 120

#: The names of the figures for private memory, mapped files and shared memory, by their field in /proc/PID/status.
MEMORY_FIELDS = {"RssAnon": "peak_mb", "RssFile": "mapped_mb", "RssShmem": "shared_mb"}

#: The figures that only grow while a process runs.
COUNTERS = ("cpu_s", "read_mb")

Figures = dict[str, float]


def read_usage(pids: list[int]) -> Figures:
    """Return what processes use together. Reads and processor time include their children that have ended."""
    usage: Figures = defaultdict(float)
    for pid in pids:
        # A process may end meanwhile.
        with suppress(OSError, psutil.Error):
            for line in Path(f"/proc/{pid}/status").read_text(encoding="utf-8").splitlines():
                field, _, value = line.partition(":")
                if field in MEMORY_FIELDS:
                    usage[MEMORY_FIELDS[field]] += int(value.split()[0]) * 1024 / MB
            process = psutil.Process(pid)
            times = process.cpu_times()
            usage["cpu_s"] += times.user + times.system + times.children_user + times.children_system
            usage["read_mb"] += process.io_counters().read_chars / MB
    return usage


class MeasuredProcess:
    """A `paramserver` command with its own home folder, and therefore its own cache."""

    def __init__(self, words: list[str], base: Path, home: Path, key_file: Path) -> None:
        self.home = home
        home.mkdir(exist_ok=True)
        variables = {name: value for name, value in os.environ.items() if not name.startswith(("XDG_", "PARAMSERVER_"))}
        variables |= {"HOME": str(home), "OMP_NUM_THREADS": "1", "PARAMSERVER_KEY_FILE": str(key_file)}
        command = [sys.executable, "-m", "paramserver.cli", *words]
        with (home / "log").open("wb") as log:
            self._process = subprocess.Popen(
                command, cwd=base, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.pid = self._process.pid
        self._family = [self.pid]
        self._listed_at = time.monotonic()
        self._peaks: Figures = defaultdict(float)
        #: The counters at the last `reset`.
        self._counted: Figures = {}

    def sample(self) -> Figures:
        """Return the current usage of the process and its descendants, and update the peaks."""
        if time.monotonic() - self._listed_at > LIST_CHILDREN_EVERY_S:
            self._family = family(self.pid)
            self._listed_at = time.monotonic()
        usage = read_usage(self._family)
        for name, value in usage.items():
            self._peaks[name] = max(self._peaks[name], round(value - self._counted.get(name, 0), 2))
        return usage

    def reset(self) -> None:
        """Forget the peaks, and count reads and processor time from now."""
        usage = read_usage(self._family)
        self._counted = {name: usage[name] for name in COUNTERS}
        self._peaks.clear()

    def figures(self) -> Figures:
        """Return the peaks so far, and the size of the cache."""
        return {**self._peaks, "cache_mb": round(size_mb(self.home / ".cache"), 2)}

    def log(self) -> str:
        """Return what the process has printed."""
        return (self.home / "log").read_text(encoding="utf-8")

    def has_ended(self) -> bool:
        """Return whether the process has ended. Unlike `poll`, this leaves its final counters in /proc."""
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None

    def kill(self) -> int:
        """Kill the process and its descendants, and return its exit status."""
        for pid in family(self.pid):
            with suppress(psutil.NoSuchProcess):
                psutil.Process(pid).kill()
        return self._process.wait()


class MeasuredCluster(AbstractContextManager["MeasuredCluster"]):
    """Processes that share no cache and talk over TCP, as if each had its own machine.

    Args:
        base: the working directory of all processes, which has the data.
        limit_mb: if the processes together have more private memory, `MemoryError` is raised.
    """

    def __init__(self, base: Path, limit_mb: float = math.inf) -> None:
        self._base = base
        self._limit_mb = limit_mb
        self._folder = tempfile.TemporaryDirectory()
        #: Has the home folders, and is deleted with the cluster.
        self.root = Path(self._folder.name)
        self.servers: list[MeasuredProcess] = []
        self.workers: list[MeasuredProcess] = []
        self._addresses: list[str] = []
        self._client: Client | None = None
        #: The latest process of each name, even if it has ended.
        self._processes: dict[str, MeasuredProcess] = {}
        self._running: list[MeasuredProcess] = []

    def __exit__(self, *_: object) -> None:
        self._disconnect()
        for process in self._running:
            process.kill()
        self._folder.cleanup()

    def serve(self, servers: int, workers: int) -> None:
        """Start servers and workers."""
        self._addresses = ["127.0.0.1:0"] * servers
        self._start_servers()
        for number in range(workers):
            name = f"worker{number}"
            options = ["--server", ",".join(self._addresses), "--name", name, "--transport", "stream"]
            self.workers.append(self._start(name, "work", *options))
        self.wait_until(lambda: all(worker.log() for worker in self.workers))

    def restart_servers(self) -> None:
        """Kill all servers, start them with the same addresses and states, and wait until they are ready."""
        self._disconnect()
        for server in self.servers:
            self._running.remove(server)
            server.kill()
        self._start_servers()
        self.wait_until(lambda: all(partition.ready for partition in self.status().partitions))

    @property
    def address(self) -> str:
        """The address of the coordinator."""
        return self._addresses[0]

    def status(self) -> Status:
        """Return the status of the current job."""
        with mock.patch.dict(os.environ, PARAMSERVER_KEY_FILE=str(self.root / "key")):
            os.environ.pop("PARAMSERVER_KEY", None)
            if self._client is None:
                self._client = Client(self.address, timeout_s=STATUS_TIMEOUT_S)
            return self._client.status()

    def start_training(self, job: str, run: Path) -> MeasuredProcess:
        """Start to train the job file with the text `job`, in a process named `client`."""
        (self._base / "job.toml").write_text(job, encoding="utf-8")
        options = ["--server", self.address, "--run", run]
        return self._start("client", "train", "job.toml", *options)

    def train(self, job: str, run: Path) -> None:
        """Like `start_training`, but wait for the end."""
        self.finish(self.start_training(job, run))

    def run(self, name: str, *words: object) -> None:
        """Run a command to its end. Raise `RuntimeError` if it fails."""
        self.finish(self._start(name, *words))

    def finish(self, process: MeasuredProcess) -> None:
        """Wait for the end of a process. Raise `RuntimeError` if it fails."""
        self.wait_until(process.has_ended)
        self._sample()
        self._running.remove(process)
        if status := process.kill():
            raise RuntimeError(f"{process.home.name} has ended with status {status}:\n{process.log()[-3000:]}")

    def reset(self) -> None:
        """Begin a new measurement: forget the processes that have ended, and the figures of the others."""
        self._processes = {process.home.name: process for process in self._running}
        for process in self._running:
            process.reset()

    def figures(self) -> dict[str, Figures]:
        """Return the figures of each process, by its name."""
        return {name: self._processes[name].figures() for name in sorted(self._processes)}

    def wait_until(self, condition: Callable[[], bool], timeout_s: float = DEADLINE_S) -> None:
        """Sample the processes until a condition holds. Raise `TimeoutError`, or `RuntimeError` if a server ends."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            if time.monotonic() > deadline:
                logs = "\n".join(f"{process.home.name}: {process.log()[-300:]}" for process in self._running)
                raise TimeoutError(f"still waiting after {timeout_s} s:\n{logs}")
            for server in self.servers:
                if server.has_ended():
                    raise RuntimeError(f"{server.home.name} has ended:\n{server.log()[-3000:]}")
            time.sleep(SAMPLE_EVERY_S)
            self._sample()

    def _start_servers(self) -> None:
        count = len(self._addresses)
        self.servers = []
        # The coordinator starts last, because it needs the addresses of the others.
        for number in reversed(range(count)):
            home = self.root / f"server{number}"
            address_file = home / "address"
            address_file.unlink(missing_ok=True)
            options = ["--state", home / "state", "--address-file", address_file, "--partition", f"{number}/{count}"]
            if number == 0 and count > 1:
                options += ["--peers", ",".join(self._addresses[1:])]
            self.servers.insert(0, self._start(home.name, "serve", "--listen", self._addresses[number], *options))
            self.wait_until(address_file.exists)
            self._addresses[number] = address_file.read_text(encoding="utf-8").strip()

    def _disconnect(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None

    def _sample(self) -> None:
        total_mb = sum(process.sample()["peak_mb"] for process in self._running)
        if total_mb > self._limit_mb:
            raise MemoryError(f"the processes use {total_mb:.0f} MB, but --limit-mb is {self._limit_mb}")

    def _start(self, name: str, *words: object) -> MeasuredProcess:
        process = MeasuredProcess([str(word) for word in words], self._base, self.root / name, self.root / "key")
        self._processes[name] = process
        self._running.append(process)
        return process
