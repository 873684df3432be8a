"""Trains many jobs while workers are killed, and checks that the server does not leak memory or file descriptors.

`python -m benchmarks.soak [--seconds 3600] [--kills 200]`. Jobs alternate between the modes, workers between the
transports. The server is measured after every job. Exit status 0: PASS.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paramserver import Client, Job
from paramserver.launch.local.cluster import LocalCluster
from paramserver.launch.local.processes import START_TIMEOUT_S
from paramserver.system.supervisor import LocalProcess
from paramserver.wire.tensors.layout import Array, theta_sha256

#: θ has 3 MB, which is two chunks in messages.
TASK = """
import numpy as np

class Wide:
    def init(self, rng, batch):
        return {"a": np.ones(750_000, np.float32)}

    def loss_and_grad(self, params, batch):
        return 1.0, {"a": params["a"] * np.float32(batch.y.mean())}
"""

MODES = ("sync", "async", "ssp")
WORKERS, STEPS, CALM_STEPS = 4, 150, 5


#: Growth of memory that is still noise of the allocator, as a share and in MB.
GROWTH_SHARE, GROWTH_MB = 0.02, 4.0


class Sample(NamedTuple):
    """Resources of the server after a job."""

    seconds: float
    #: Without shared memory.
    memory_mb: float
    descriptors: int
    threads: int
    #: Mapped segments of shared memory.
    segments: int


def measure(pid: int, seconds: float) -> Sample:
    """Read the resources of a process from /proc."""
    proc = Path(f"/proc/{pid}")
    status = dict(
        line.split(":", 1) for line in (proc / "status").read_text(encoding="utf-8").splitlines() if ":" in line
    )
    segments = (proc / "maps").read_text(encoding="utf-8").count("/memfd:paramserver")
    descriptors = len(os.listdir(proc / "fd"))
    return Sample(seconds, int(status["RssAnon"].split()[0]) / 1024, descriptors, int(status["Threads"]), segments)


def shared_names() -> set[str]:
    """Return the names in /dev/shm, without the semaphores of other programs' `multiprocessing`."""
    return {name for name in os.listdir("/dev/shm") if not name.startswith("sem.mp-")}


def slope(x: NDArray[Any], y: NDArray[Any]) -> float:
    """Return the median slope of all pairs, which a few outliers do not move (Sen 1968)."""
    # Medians of up to 200 groups of neighbours keep the pairs few.
    groups = np.array_split(np.arange(x.size), min(200, x.size))
    x, y = (np.array([np.median(values[group]) for group in groups]) for values in (x, y))
    i, j = np.triu_indices(x.size, 1)
    return float(np.median((y[j] - y[i]) / (x[j] - x[i]))) if i.size else 0.0


def judge(samples: list[Sample]) -> list[str]:
    """Print the trends, and return those that are growth."""
    # In the first quarter everything is touched for the first time.
    counted = samples[len(samples) // 4 :]
    if len(counted) < 8:
        return [f"only {len(samples)} measurements; run for longer"]
    seconds, *columns = np.array(counted, float).T
    span = seconds[-1] - seconds[0]
    grew = []
    for name, values in zip(Sample._fields[1:], columns, strict=True):
        growth = slope(seconds, values) * span
        allowed = max(GROWTH_MB, GROWTH_SHARE * float(np.mean(values))) if name == "memory_mb" else 1.0
        print(
            f"{name:<12} mean {np.mean(values):8.1f}, {np.min(values):.1f} to {np.max(values):.1f}, fitted growth "
            f"{growth:+.2f} over {span:.0f} s ({growth / span * 3600:+.2f} per hour), allowed {allowed:.1f}"
        )
        if growth > allowed:
            grew.append(f"{name} grew by {growth:.1f}")
    return grew


class MixedCluster(LocalCluster):
    """A cluster whose workers alternate between shared memory and TCP."""

    def _start_worker(self, name: str, servers: str, transport: str) -> LocalProcess:
        is_odd = int(name.removeprefix("worker-")) % 2
        return super()._start_worker(name, servers, "stream" if is_odd else transport)


class Soak:
    """One cluster, with the kills and measurements so far."""

    def __init__(self, cluster: LocalCluster, folder: Path, seed: int, pause_s: float) -> None:
        self._cluster, self._folder = cluster, folder
        self._chance, self._pause_s = random.Random(seed), pause_s
        self._began = self._next_kill = time.monotonic()
        #: Job and version at the last kill.
        self._progress = ("", 0)
        self.kills = 0
        self.samples: list[Sample] = []
        self.hashes: set[str] = set()

    @property
    def seconds(self) -> float:
        """Time since the start."""
        return time.monotonic() - self._began

    def train(self, client: Client, number: int) -> None:
        """Run one job to its end, killing workers on the way, and measure the server."""
        mode = MODES[number % len(MODES)]
        server = {"durability": "none"} if number % 2 else {"snapshot_every_s": 0.5}
        theta = self._run(client, mode, STEPS, server, killing=True)
        if mode == "sync":
            self.hashes.add(theta_sha256(theta))
        # The number of connections differs by a dozen descriptors after kills. A few rounds with all workers and
        # without kills bring the server into a comparable state.
        self._cluster.wait_for_workers(client)
        self._run(client, "sync", CALM_STEPS, {"durability": "none"}, killing=False)
        self.samples.append(measure(self._cluster.pids()["server"], self.seconds))

    def _run(self, client: Client, mode: str, steps: int, server: dict[str, Any], *, killing: bool) -> dict[str, Array]:
        job = Job.from_dict(
            {
                "task": {"use": "wide.py:Wide"},
                "data": {"source": "builtin:linear", "shards": WORKERS, "batch_size": 8 * WORKERS},
                "train": {"mode": mode, "steps": steps},
                "optimizer": {"learning_rate": 0.01},
                "server": server,
            }
        )
        job_id = client.submit(job)
        for update in client.watch():
            status = update.status
            self._cluster.check()
            if killing:
                self._kill_one((job_id, status.version))
        if status.state != "done":
            raise SystemExit(f"FAIL: a job in mode {mode} is {status.state}: {status.reason}")
        theta, version = client.pull()
        if version != steps * (1 if mode == "sync" else WORKERS):
            raise SystemExit(f"FAIL: {mode} made {version} updates")
        return theta

    def _kill_one(self, progress: tuple[str, int]) -> None:
        # Let a restarted worker make progress before the next kill.
        if progress == self._progress:
            return
        workers = [(name, pid) for name, pid in sorted(self._cluster.pids().items()) if name != "server"]
        if time.monotonic() >= self._next_kill and workers:
            self._next_kill, self._progress = time.monotonic() + self._pause_s, progress
            os.kill(self._chance.choice(workers)[1], signal.SIGKILL)
            self.kills += 1


def main() -> int:
    """Run the jobs and print the result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=3600.0)
    parser.add_argument("--kills", type=int, help="stop after this number of kills")
    parser.add_argument("--pause", type=float, default=1.0, metavar="S", help="seconds between kills")
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    shm_before = shared_names()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "wide.py").write_text(TASK, encoding="utf-8")
        (folder / "logs").mkdir()
        # The log of the supervisor has the restarts.
        sys.stderr = (folder / "said.log").open("w", encoding="utf-8")
        with (
            MixedCluster(WORKERS, folder / "logs", folder, folder / "state", 10**6) as cluster,
            Client(cluster.address, START_TIMEOUT_S, cluster.check) as client,
        ):
            cluster.wait_for_workers(client)
            server = cluster.pids()["server"]
            soak = Soak(cluster, folder, arguments.seed, arguments.pause)
            number, reported_s = 0, 0.0
            while soak.seconds < arguments.seconds and (arguments.kills is None or soak.kills < arguments.kills):
                soak.train(client, number)
                number += 1
                if soak.seconds >= reported_s:
                    reported_s = soak.seconds + arguments.seconds / 20
                    _, memory_mb, *rest = soak.samples[-1]
                    print(
                        f"{soak.seconds:6.0f} s: {number} jobs, {soak.kills} kills, {memory_mb:.1f} MB, "
                        "{} descriptors, {} threads, {} segments".format(*rest),
                        flush=True,
                    )
            if cluster.pids()["server"] != server:
                raise SystemExit("FAIL: the server died")
    left = sorted(shared_names() - shm_before)
    print(f"{number} jobs, {soak.kills} kill -9 of workers, one server; new in /dev/shm: {left or 'nothing'}")
    grew = judge(soak.samples)
    if len(soak.hashes) > 1:
        grew.append(f"sync jobs ended with {len(soak.hashes)} different θ")
    if left:
        grew.append("something is left in /dev/shm")
    print(f"FAIL: {'; '.join(grew)}" if grew else "PASS: flat memory and descriptors, the same bits in every sync job")
    return 1 if grew else 0


if __name__ == "__main__":
    sys.exit(main())
