"""How soon a faulty worker is detected, how it is reported, and what it costs the server."""

from __future__ import annotations

import math
import os
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.server.engine.deadlines import HEALTH_CHECK_INTERVAL_S
from paramserver.v1 import paramserver_pb2 as pb
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, job_process, signal_family, until
from tests.support.processes.raw_worker import RawWorker
from tests.support.workloads.regression import data, job

#: Steps take 25 ms and run outside the event loop. A process computes forever if its marker file exists.
STEADY = """
import os, time
from pathlib import Path
from paramserver.tabular.models.linear import LinearRegression
from tests.support.processes.gate import Gate

class Steady(LinearRegression):
    def loss_and_grad(self, params, batch):
        Gate(Path(__file__).parent).wait(batch.place[2])
        time.sleep(0.025)
        while os.path.exists(f"hang-{os.getpid()}"):
            time.sleep(0.01)
        return super().loss_and_grad(params, batch)
"""

#: θ of a million float32, and a gradient that does not depend on it.
WIDE = """
import numpy as np

class Wide:
    def init(self, rng, batch):
        return {"a": np.zeros(1_000_000, np.float32)}

    def loss_and_grad(self, params, batch):
        return 1.0, {"a": np.ones(1_000_000, np.float32)}
"""


def steady_job(cluster: Cluster, **changes: Any) -> dict[str, Any]:
    data(cluster.folder)
    (cluster.folder / "steady.py").write_text(STEADY, encoding="utf-8")
    return job(**{"task__use": "steady.py:Steady", "server__lease_s": 60.0, "train__steps": 10**6, **changes})


def holders(status: pb.StatusResponse) -> set[str]:
    return {shard.worker for shard in status.shards}


def last_death(control: Control, worker: str) -> pb.Death:
    deaths: list[pb.Death] = [*control.stub.Timeline(pb.TimelineRequest(max_spans=1)).deaths]
    return [death for death in deaths if death.worker == worker][-1]


def test_a_local_worker_that_is_killed_is_noticed_without_waiting_for_heartbeats(cluster: Cluster) -> None:
    control = cluster.server()
    victim, _ = cluster.workers(control, "w0", "w1")
    control.submit(steady_job(cluster, server__balance="processes"))
    control.when(lambda status: status.version > 3 and holders(status) == {"w0", "w1"})
    victim.kill()
    victim.wait()
    # A worker that is merely silent would still be listed when its shards move.
    status = control.when(lambda status: holders(status) == {"w1"})
    (left,) = status.left
    assert (left.name, left.state) == ("w0", "died")
    assert left.pushes > 0


@pytest.mark.long
def test_a_frozen_worker_is_replaced_before_its_lease_ends_and_fenced_when_it_wakes(cluster: Cluster) -> None:
    """`server/engine/test_deadlines.py` checks the exact times, on a clock that a busy machine cannot delay."""
    control = cluster.server()
    # In shared memory, the worker would see that θ has changed, and would not push at all.
    frozen, _ = (cluster.worker(control, name, "--transport", "stream") for name in ("w0", "w1"))
    control.joined("w0", "w1")
    # Otherwise it may be overtaken as a slow worker before its heartbeats are missed.
    control.submit(steady_job(cluster, server__balance="processes", server__lease_s=3600.0))
    # The pace is measured every second and sent with the next work.
    measured = control.when(lambda status: status.version > 3).seconds + 2 * HEALTH_CHECK_INTERVAL_S
    version = control.when(lambda status: status.seconds > measured).version
    control.when(lambda status: status.version > version + 1)
    signal_family(frozen, signal.SIGSTOP)
    version = control.when(lambda status: holders(status) == {"w1"}).version
    control.when(lambda status: status.version > version)
    assert {w.name: w.state for w in control.status().workers} == {"w0": "silent", "w1": "ready"}
    assert last_death(control, "w0").end == math.inf
    signal_family(frozen, signal.SIGCONT)
    # Another worker took over the shard and may have finished the step. A sum that was partly counted is refused as
    # stale.
    control.when(lambda status: any(status.rejected[code] for code in ("fenced", "duplicate", "stale")))
    # Shards move back one at a time, each under a new term, until both workers hold one subtree.
    halves = ["w0", "w0", "w1", "w1"]
    control.when(lambda status: [shard.worker for shard in status.shards] in (halves, halves[::-1]))
    until(lambda: last_death(control, "w0").end < math.inf, "the return of w0")


@pytest.mark.long
def test_a_stuck_worker_is_replaced_and_the_result_is_unchanged(cluster: Cluster) -> None:
    # Otherwise it may be overtaken as a slow worker before it counts as stuck.
    tables = steady_job(cluster, server__stuck_s=0.5, server__balance="processes", train__steps=60)
    control = cluster.server()
    cluster.workers(control, "alone")
    control.train(tables | {"task": {"use": "linear_regression"}})
    expected = control.bits()
    control = cluster.server()
    stuck, _ = cluster.workers(control, "w0", "w1")
    cluster.gate.hold(6)
    control.submit(tables)
    control.when(lambda status: status.version > 5)
    pid = job_process(stuck)
    (cluster.folder / f"hang-{pid}").touch()
    cluster.gate.open()
    assert control.finish().state == "done"
    assert control.bits() == expected
    until(lambda: {w.name: w.pid for w in control.status().workers}.get("w0", pid) != pid, "a new process of w0")


def rss_mb(pid: int) -> float:
    fields = Path(f"/proc/{pid}/status").read_text().split("VmRSS:")[1].split()
    return int(fields[0]) / 1000


@pytest.mark.long
def test_workers_that_never_read_cost_the_server_no_memory_and_block_no_other_worker(cluster: Cluster) -> None:
    """One worker is stopped, and another keeps pulling but never reads. θ is 4 MB and is sent over the stream."""
    data(cluster.folder)
    (cluster.folder / "wide.py").write_text(WIDE, encoding="utf-8")
    control = cluster.server()
    workers = [cluster.worker(control, name, "--transport", "stream") for name in ("w0", "w1")]
    control.joined("w0", "w1")
    control.submit(
        job(
            task__use="wide.py:Wide",
            train__mode="async",
            train__dtype="float32",
            train__steps=10**6,
            data__shards=3,
            server__lease_s=3.0,
        )
    )
    control.when(lambda status: status.version > 100)
    before = rss_mb(control.process.pid)
    signal_family(workers[0], signal.SIGSTOP)
    deaf = RawWorker(control, "deaf")
    for _ in range(200):
        deaf.send(pull=pb.PullWork())
    control.when(lambda status: holders(status) == {"w1"})
    version = control.status().version
    peak = 0.0
    for more in range(20, 201, 20):
        control.when(lambda status, v=version + more: status.version > v)
        peak = max(peak, rss_mb(control.process.pid))
    assert "deaf" not in {w.name for w in control.status().workers}, "its stream was ended"
    # The replies queued for the worker that never reads, one for the stopped worker, and the buffers of a round.
    assert peak - before < 8 * 4.0 + 10, f"{before:.0f} MB before, {peak:.0f} MB then"
    deaf.close()
    signal_family(workers[0], signal.SIGCONT)
    control.when(lambda status: holders(status) == {"w0", "w1"})


def segments_of(pid: int) -> set[str]:
    """Return the inodes of the shared memory that a process maps."""
    maps = Path(f"/proc/{pid}/maps").read_text(encoding="utf-8")
    return {line.split()[4] for line in maps.splitlines() if "/memfd:paramserver" in line}


def other_descriptors(pid: int) -> int:
    """Return how many descriptors a process has open, apart from one for each segment that it maps."""
    return len(os.listdir(f"/proc/{pid}/fd")) - len(segments_of(pid))


@pytest.mark.long
def test_killed_workers_leak_no_shared_memory(cluster: Cluster) -> None:
    """`python -m benchmarks.soak --kills 200` does the same with 200 kills."""
    data(cluster.folder)
    control = cluster.server()
    (stays,) = cluster.workers(control, "stays")
    control.submit(job(train__steps=10**6, server__balance="processes"))
    control.when(lambda status: status.version > 10)
    server = control.process.pid
    segments, descriptors = segments_of(server), other_descriptors(server)
    assert segments, "memory is shared at all"
    for number in range(4):
        worker = cluster.worker(control, f"w{number}")
        pushed = {f"w{number}": True, "stays": True}
        control.when(lambda status, p=pushed: {w.name: w.pushes > 0 for w in status.workers} == p)
        # Only a named file could outlive them. Other tests create such files too, so listing the folder proves nothing.
        for pid in (server, job_process(worker)):
            assert "/dev/shm" not in Path(f"/proc/{pid}/maps").read_text(encoding="utf-8")
        worker.kill()
        worker.wait()
        control.when(lambda status: holders(status) == {"stays"})
    version = control.status().version
    control.when(lambda status: status.version > version + 10)
    # The surviving worker needed more slots, since it sent several sums in some rounds.
    until(
        lambda: segments_of(server) <= segments | segments_of(job_process(stays)),
        "the server to unmap what the dead shared",
    )
    until(lambda: other_descriptors(server) <= descriptors, "the server to close the descriptors of the dead")


@pytest.mark.long
def test_a_second_worker_with_the_same_name_is_refused_and_the_first_continues(cluster: Cluster) -> None:
    control = cluster.server()
    (first,) = cluster.workers(control, "twin")
    control.submit(steady_job(cluster))
    control.when(lambda status: status.version > 3)
    epochs = {s.term for s in control.status().shards}
    status, said = cluster.run(
        "worker", "--server", control.address, "--name", "twin", "--base", str(cluster.folder), "--connect-timeout", "1"
    )
    assert status == 2
    assert f"worker name 'twin' is taken by process {job_process(first)}" in said
    assert "give every worker its own name" in said
    assert {s.term for s in control.status().shards} == epochs, "the first was not disturbed"
    # Once the first worker is dead, its name is free, also for a process that has been waiting for it.
    second = cluster.worker(control, "twin")
    until(lambda: "is taken" in cluster.logs().rsplit("worker.log", 1)[1], "the second to be refused")
    first.kill()
    first.wait()
    control.when(lambda status: {w.pid for w in status.workers} == {job_process(second)})


@pytest.mark.long
def test_uneven_shards_and_more_workers_than_shards_give_identical_parameters(cluster: Cluster) -> None:
    """13 rows in 5 shards of 3 or 2 rows, in batches of 2. The number of workers goes from zero to seven and back."""
    rng = np.random.default_rng(3)
    np.savez(cluster.folder / "data.npz", x=rng.standard_normal((13, 2)), y=rng.standard_normal(13))
    (cluster.folder / "steady.py").write_text(STEADY, encoding="utf-8")
    tables = job(data__shards=5, data__batch_size=2, train__epochs=20.5)
    del tables["train"]["steps"]
    control = cluster.server()
    cluster.workers(control, "alone")
    control.train(tables)
    expected, steps = control.bits(), control.status().total_steps
    control = cluster.server()
    tables["task"]["use"] = "steady.py:Steady"
    cluster.gate.hold(20)
    control.submit(tables)
    status = control.status()
    assert (status.state, list(status.workers)) == ("statistics", [])
    (wait,) = status.waiting_for
    assert wait.reason == "the job waits for a worker to join"
    assert wait.due_s == pytest.approx(3600 - wait.since_s)
    workers = cluster.workers(control, *(f"w{n}" for n in range(7)))
    control.when(lambda status: status.version >= 3)
    for worker in workers:
        worker.terminate()
    for worker in workers:
        assert worker.wait(DEADLINE_S) == 0
    status = control.status()
    assert (status.state, holders(status)) == ("train", {""})
    cluster.gate.open()
    cluster.workers(control, "last")
    last = control.finish()
    assert (last.state, last.version, steps) == ("done", steps, 41)
    assert control.bits() == expected
