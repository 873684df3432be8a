"""Worker processes exit when their job on a real server ends."""

from __future__ import annotations

from typing import Any

from tests.support.processes.cluster import DEADLINE_S, Cluster


def make_job(source: str = "builtin:linear") -> dict[str, Any]:
    return {
        "task": {"use": "linear_regression"},
        "data": {"source": source, "shards": 2, "batch_size": 0},
        "train": {"steps": 3},
    }


def test_a_worker_process_ends_with_its_first_job(cluster: Cluster) -> None:
    control = cluster.server()
    stays = cluster.worker(control, "stays")
    drained = cluster.worker(control, "drained", "--once")
    control.joined("stays", "drained")
    drained.terminate()
    assert drained.wait(DEADLINE_S) == 143
    leaves = cluster.worker(control, "leaves", "--once")
    control.joined("stays", "leaves")
    control.train(make_job())
    assert leaves.wait(DEADLINE_S) == 0
    fails = cluster.worker(control, "fails", "--once")
    control.joined("fails")
    control.submit(make_job("missing.csv"))
    assert fails.wait(DEADLINE_S) == 1
    assert "missing.csv" in cluster.logs()
    assert stays.poll() is None
