"""Starts the servers and workers of one system on emulated machines, and times their steps."""

from __future__ import annotations

import json
import select
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, NamedTuple

import numpy as np

from benchmarks.kvstore.plan import Load, Setup
from benchmarks.machines import Machine, Network, Process
from benchmarks.page import ROOT
from benchmarks.usage import processor_s
from paramserver.wire.security.keys import INSECURE, KEY_VARIABLE, new_key

_TIMEOUT_S = 240
_FIRST_PORT = 22000

#: The allocator settings of paramserver's servers. Without them, MXNet's servers take twice as long for large tensors.
_KEEP_FREED_MEMORY = {
    "MALLOC_MMAP_THRESHOLD_": str(1 << 30),
    "MALLOC_TRIM_THRESHOLD_": str(2 * 10**9),
    "MALLOC_TOP_PAD_": str(64 << 20),
    "MALLOC_ARENA_MAX": "1",
}


class Times(NamedTuple):
    """Milliseconds for one step of every worker: elapsed, and the processor time of all servers and of all workers."""

    wall: float
    servers: float
    workers: float

    @property
    def both(self) -> float:
        """The processor time of servers and workers."""
        return self.servers + self.workers


class Cluster:
    """Servers and workers that are ready for their first step. They end with `network`.

    Args:
        python: the interpreter of the system's environment.

    Raises:
        RuntimeError: here and in every method, if a worker does not answer.
    """

    def __init__(self, network: Network, system: str, setup: Setup, python: str) -> None:
        self._network = network
        self._log = network.folder / "log"
        self._env = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
        self._started = 0
        near = network.add()
        hosts = [network.add() if setup.round_trip_ms else near for _ in range(setup.servers)]
        if setup.round_trip_ms:
            for machine in network.machines:
                # A round trip crosses two links twice.
                machine.delay(setup.round_trip_ms / 4000)
        addresses = [host.at(_FIRST_PORT - 1 - number) for number, host in enumerate(hosts)]
        if system == "mxnet":
            servers = self._start_mxnet(hosts, setup, python)
        else:
            servers = self._start_paramserver(hosts, addresses, system)
        command = [python, "-m", "benchmarks.kvstore.process", system, json.dumps(asdict(setup)), ",".join(addresses)]
        self._workers = [self._start(near, [*command, rank]) for rank in range(setup.workers)]
        self._answers()
        self._server_pids = self._pids_of(servers)
        self._worker_pids = self._pids_of(self._workers)

    def _start(self, machine: Machine, command: Sequence[object], **env: str) -> Process:
        self._started += 1
        # MXNet needs to be told its own address.
        env = self._env | {"DMLC_NODE_HOST": machine.host, "PORT": str(_FIRST_PORT + self._started)} | env
        with self._log.open("ab") as log:
            return machine.start(command, env, ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)

    def _start_paramserver(self, hosts: Sequence[Machine], addresses: Sequence[str], system: str) -> list[Process]:
        self._env[KEY_VARIABLE] = INSECURE if system == "tcp" else new_key()
        servers = []
        for number, (host, address) in enumerate(zip(hosts, addresses, strict=True)):
            options = ["--no-state", "--listen", address, "--partition", f"{number}/{len(hosts)}"]
            if number == 0 and len(hosts) > 1:
                options += ["--peers", ",".join(addresses[1:])]
            if system == "tcp":
                options.append("--insecure")
            servers.append(self._start(host, [sys.executable, "-m", "paramserver.server", *options]))
        return servers

    def _start_mxnet(self, hosts: Sequence[Machine], setup: Setup, python: str) -> list[Process]:
        self._env |= {
            "DMLC_PS_ROOT_URI": hosts[0].host,
            "DMLC_PS_ROOT_PORT": str(_FIRST_PORT),
            "DMLC_NUM_SERVER": str(setup.servers),
            "DMLC_NUM_WORKER": str(setup.workers),
            "DMLC_ROLE": "worker",
        }
        if setup.dim:
            # MXNet would keep a small table on one server.
            self._env["MXNET_KVSTORE_BIGARRAY_BOUND"] = "1"
        # In these roles, the import does not return.
        command = [python, "-c", "import mxnet"]
        self._start(hosts[0], command, DMLC_ROLE="scheduler")
        return [self._start(host, command, DMLC_ROLE="server", **_KEEP_FREED_MEMORY) for host in hosts]

    def _pids_of(self, processes: Sequence[Process]) -> list[int]:
        parents = {process.pid for process in processes}
        running = [each for machine in self._network.machines for each in machine.processes()]
        return [each.pid for each in running if each.parent in parents]

    def _answers(self) -> list[Any]:
        answers = []
        for worker in self._workers:
            assert worker.stdout is not None
            if not select.select([worker.stdout], [], [], _TIMEOUT_S)[0] or not (line := worker.stdout.readline()):
                raise RuntimeError(f"a worker did not answer:\n{self._log.read_text(encoding='utf-8')[-1500:]}")
            answers.append(json.loads(line))
        return answers

    def _ask(self, command: object) -> list[Any]:
        for worker in self._workers:
            assert worker.stdin is not None
            worker.stdin.write(f"{json.dumps(command)}\n".encode())
            worker.stdin.flush()
        return self._answers()

    def _read_clocks(self) -> list[float]:
        return [time.perf_counter(), *(sum(map(processor_s, each)) for each in (self._server_pids, self._worker_pids))]

    def measure(self, load: Load, repeats: int) -> Times:
        """Return the median times of a step, after one timing that only warms up."""
        timings = []
        for _ in range(1 + repeats):
            self._ask(asdict(load))
            before = self._read_clocks()
            self._ask("run")
            timings.append(np.subtract(self._read_clocks(), before) * 1000 / load.steps)
        return Times(*np.median(timings[1:], axis=0))

    def result(self) -> tuple[float, str]:
        """Return the sum of the magnitudes of the values that the last load has changed, and their hash."""
        total, bits = self._ask("result")[0]
        return total, bits
