"""A slow job for tests that disturb several servers."""

from __future__ import annotations

from typing import Any

from tests.support.processes.cluster import Cluster
from tests.support.processes.gate import slow_model
from tests.support.workloads.regression import data, job

#: Steps take long enough for a test to act in the middle of a run; θ is 10 elements in two tensors.
SLOW = slow_model(0.002)

STEPS = 120


def slow_job(cluster: Cluster, **changes: Any) -> dict[str, Any]:
    data(cluster.folder)
    (cluster.folder / "slow.py").write_text(SLOW, encoding="utf-8")
    defaults = {"train__steps": STEPS, "server__snapshot_every_s": 0.05, "server__lease_s": 1.0}
    return job(task__use="slow.py:Slow", optimizer__name="rmsprop", **{**defaults, **changes})
