"""Times snapshots, the log and the replacement of killed processes: `python -m benchmarks.durability [--write]`."""

from __future__ import annotations

import argparse
import itertools
import os
import signal
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.page import ROOT, environment, number, table, write_between
from benchmarks.rounds import constant_job, run_locally
from paramserver import Client, Job
from paramserver.launch.local.cluster import LocalCluster
from paramserver.wire.errors import ParamserverError

PAGE = ROOT / "docs/performance.md"

LARGE, SMALL = 25_000_000, 10_000

#: Training time before a fault.
WARM_UP_S = 3.0
#: Pause between two looks at another process.
LOOK_S = 0.005
#: Longest wait for anything.
LIMIT_S = 60.0


class Measured(NamedTuple):
    """One figure: its name, unit and the values of all repeats."""

    name: str
    unit: str
    values: list[float]


def main() -> None:
    """Measure and print all figures."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.durability", description=__doc__)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--write", action="store_true", help=f"replace the table of docs/{PAGE.name}")
    chosen = parser.parse_args()
    rows = []
    for name, unit, values in figures(chosen.repeats):
        found = (statistics.median(values), min(values), max(values))
        rows.append([name, *(f"{number(value)}{unit}" for value in found)])
        print("\t".join(rows[-1]), flush=True)
    if chosen.write:
        lines = table(["figure", "median", "least", "most"], rows)
        write_between(PAGE, "durability", [*lines, "", environment()])


def figures(repeats: int) -> Iterator[Measured]:
    """Measure one figure after the other."""
    yield Measured("first new round after a restart of the server, 25M parameters", " s", repeated(recovery_s, repeats))
    share = repeated(lambda: 100 * snapshot_s() / 30, min(3, repeats))
    yield Measured("training time taken by a snapshot every 30 s, 25M parameters", " %", share)
    for workers in (2, 4, 8):
        ratios = repeated(partial(log_ratio, workers), repeats)
        yield Measured(f'async update with durability = "log" beside "none", {workers} workers', " ×", ratios)
    yield Measured("until a killed worker is replaced", " s", repeated(partial(replaced_s, signal.SIGKILL), repeats))
    # The limit is three heartbeats, of 0.5 s each with short steps.
    yield Measured("until a frozen worker is replaced", " s", repeated(partial(replaced_s, signal.SIGSTOP), repeats))


def repeated(measure: Callable[[], float], times: int) -> list[float]:
    """Return the values of several measurements."""
    return [measure() for _ in range(times)]


def job(size: int, seconds: float, **server: object) -> Job:
    """Return a job of synchronous rounds that lasts `seconds` and computes nothing."""
    return constant_job(size, 4, train={"steps": 1_000_000}, stop={"max_seconds": seconds}, server=server)


def recovery_s() -> float:
    """Return the seconds from the restart of a killed server to its first new round."""
    with training(job(LARGE, LIMIT_S, snapshot_every_s=3600)) as (cluster, client):
        client.checkpoint()
        killed = cluster.pids()["server"]
        os.kill(killed, signal.SIGKILL)
        until(lambda: cluster.pids().get("server") not in (None, killed), cluster)
        started = time.monotonic()
        first: list[int] = []

        def has_new_round() -> bool:
            try:
                version = client.status().version
            except ParamserverError:
                return False
            first.append(version)
            return version > first[0]

        until(has_new_round, cluster)
        return time.monotonic() - started


def snapshot_s(seconds: float = 20.0, every_s: float = 2.0) -> float:
    """Return the training time that a snapshot takes: mean beside median rounds, with snapshots and without."""
    means, medians, snapshots = {}, {}, 0
    for durability in ("none", "snapshot"):
        points, _, _ = run_locally(job(LARGE, seconds, durability=durability, snapshot_every_s=every_s), 2)
        rounds = [later.seconds - earlier.seconds for earlier, later in itertools.pairwise(points[len(points) // 10 :])]
        means[durability], medians[durability] = statistics.fmean(rounds), statistics.median(rounds)
        snapshots = max(1, int(sum(rounds) / every_s))
    usual = medians["snapshot"] * means["none"] / medians["none"]
    return (means["snapshot"] - usual) * len(rounds) / snapshots


def log_ratio(workers: int) -> float:
    """Return the duration of an asynchronous update with the log, relative to one without."""
    rates = {}
    for durability in ("none", "log"):
        train, server = {"mode": "async", "steps": 8_000 // workers}, {"durability": durability}
        points, _, _ = run_locally(constant_job(SMALL, workers, train=train, server=server), workers)
        first, last = points[len(points) // 5], points[-1]
        rates[durability] = (last.version - first.version) / (last.seconds - first.seconds)
    return rates["none"] / rates["log"]


def replaced_s(by: signal.Signals) -> float:
    """Return the seconds from a signal to a worker until another one has its shards."""
    with training(job(SMALL, LIMIT_S, durability="none"), restarts=0) as (_, client):
        victim = next(worker for worker in client.status().workers if worker.name == "worker-0")
        os.kill(victim.pid, by)
        started = time.monotonic()
        until(lambda: all(shard.worker == "worker-1" for shard in client.status().shards))
        return time.monotonic() - started


@contextmanager
def training(what: Job, restarts: int = 5) -> Iterator[tuple[LocalCluster, Client]]:
    """Run a job on a server and two workers until the block ends."""
    with tempfile.TemporaryDirectory() as folder:
        state = Path(folder) / "state" if what.server.durability != "none" else None
        with (
            LocalCluster(2, Path(folder), ROOT, state, restarts) as cluster,
            Client(cluster.address) as client,
        ):
            cluster.wait_for_workers(client)
            client.submit(what)
            # Deadlines have adapted to the steps by then.
            until(lambda: client.status().seconds > WARM_UP_S, cluster)
            yield cluster, client


def until(condition: Callable[[], bool], cluster: LocalCluster | None = None) -> None:
    """Wait until a condition holds.

    Raises:
        TimeoutError: after `LIMIT_S` seconds.
    """
    end = time.monotonic() + LIMIT_S
    for _ in itertools.takewhile(lambda _: not condition(), itertools.count()):
        if time.monotonic() > end:
            raise TimeoutError(f"the condition does not hold after {LIMIT_S:g} s")
        if cluster is not None:
            cluster.check()
        time.sleep(LOOK_S)


if __name__ == "__main__":
    main()
