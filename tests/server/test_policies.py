"""Backup workers and policy switches with real processes, over both transports."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.client.connection.updates import Update
from paramserver.snapshots.files import newest_snapshots
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from tests.support.processes.cluster import Array, Cluster, Control, signal_family, until
from tests.support.processes.gate import slow_model

ROWS, SHARDS = 96, 4
SOLUTION = (2.0, -1.0)

#: Steps take long enough for a test to act in the middle of a run.
SLOW = slow_model(0.003)


def job(folder: Path, train: dict[str, Any], task: str = "linear_regression", **tables: Any) -> dict[str, Any]:
    x = np.linspace(-1, 1, ROWS).reshape(SHARDS, -1).T.ravel()
    np.savez(folder / "data.npz", x=x[:, None], y=SOLUTION[0] * x + SOLUTION[1])
    (folder / "slow.py").write_text(SLOW, encoding="utf-8")
    return {
        "task": {"use": task},
        "data": {"source": "data.npz", "shards": SHARDS, "batch_size": 12},
        "train": {"steps": 150, "dtype": "float64", **train},
        "optimizer": {"learning_rate": 0.2},
        **tables,
    }


def assert_solved(theta: dict[str, Array], atol: float = 1e-3) -> None:
    np.testing.assert_allclose((theta["w"].item(), theta["b"].item()), SOLUTION, atol=atol)


def start_workers(cluster: Cluster, control: Control, count: int) -> list[Any]:
    """Start workers. Every second one shares memory with the server."""
    transports = ("auto", "stream")
    processes = [cluster.worker(control, f"w{n}", "--transport", transports[n % 2]) for n in range(count)]
    control.joined(*(f"w{number}" for number in range(count)))
    return processes


@pytest.mark.long
def test_a_backup_worker_replaces_a_frozen_worker_which_rejoins_later(cluster: Cluster) -> None:
    control = cluster.server()
    workers = start_workers(cluster, control, SHARDS)
    cluster.gate.hold(100)
    control.submit(job(cluster.folder, {"backup_workers": 1, "steps": 300}, "slow.py:Slow", server={"lease_s": 60.0}))
    control.when(lambda status: status.version >= 10)
    signal_family(workers[1], signal.SIGSTOP)
    frozen_at = control.status().version
    cluster.gate.hold(299)
    control.when(lambda status: status.version >= frozen_at + 30)
    signal_family(workers[1], signal.SIGCONT)
    control.when(lambda status: status.rejected["superseded"] > 0)
    cluster.gate.open()
    last = control.finish()
    assert last.state == "done", last.reason
    assert (last.version, list(last.clock)) == (300, [300] * SHARDS)
    assert last.rejected["superseded"] > 0
    assert set(last.rejected) == {"superseded"}
    assert sum(last.staleness.values()) == 3 * 300
    assert_solved(control.theta())


@pytest.mark.long
def test_the_policy_of_a_running_job_is_set_from_the_command_line(cluster: Cluster) -> None:
    control = cluster.server()
    start_workers(cluster, control, 2)
    control.submit(job(cluster.folder, {"steps": 100_000}, "slow.py:Slow"))
    for expected in (
        {"backup_workers": 2, "staleness": 3, "max_delay": 9},
        {"backup_workers": 1, "staleness": 2, "max_delay": 9},
        {"backup_workers": 0, "staleness": 2, "max_delay": 9},
    ):
        before = control.status()
        keys = [part for key, value in expected.items() for part in (f"--{key.replace('_', '-')}", str(value))]
        status, said = cluster.run("cli", "set", "--server", control.address, *keys)
        assert status == 0
        assert ", ".join(f"{key} = {value}" for key, value in expected.items()) in said
        running = Job.from_json(control.status().job_json).train.model_dump()
        assert running | expected == running
        slowest = min(before.clock)
        control.when(lambda status, slowest=slowest: min(status.clock) >= slowest + 5)  # type: ignore[misc]
    status, said = cluster.run("cli", "set", "--server", control.address, "--backup-workers", "9")
    assert status == 2
    assert "train.backup_workers = 9 must be below data.shards = 4" in said
    assert_solved(control.theta(), atol=0.1)
    control.stub.Stop(pb.StopRequest(), timeout=10)
    assert set(control.status().rejected) <= {"stale", "superseded"}
    until(lambda: control.status().state == "stopped", "the end")
    status, said = cluster.run("cli", "set", "--server", control.address, "--backup-workers", "1")
    assert (status, "no job is running" in said) == (2, True)


@pytest.mark.long
def test_the_result_and_the_copy_of_the_state_record_a_changed_rate(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with ps.LocalCluster(workers=1) as local, ps.Client(local.address) as client:

        def change_then_stop(update: Update) -> bool:
            is_logged = "has changed this job" in caplog.text
            if update.step and not is_logged:
                client.set(learning_rate=0.001)
            return is_logged

        # This model is too large for the budget of copies in so short a run.
        settings = {
            "hidden": [2000],
            "steps": 10**6,
            "learning_rate": 0.01,
            "server": local.address,
            "run": tmp_path / "run",
        }
        result = ps.train("mlp", "builtin:digits", progress=change_then_stop, **settings)
    assert (result.job.optimizer.learning_rate, result.changes) == (0.01, {"learning_rate": 0.001})
    assert json.loads((tmp_path / "run/result.json").read_text(encoding="utf-8"))["changes"] == result.changes
    assert newest_snapshots(tmp_path / "run/state")[0].changes == result.changes
    assert caplog.text.count("it runs with learning_rate = 0.001") == 1
