"""A worker computes short steps in its event loop, and still sends heartbeats when such a step turns out to be long."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.processes.cluster import DEADLINE_S, Cluster, until

MODEL = """
import threading, time
import numpy as np
from paramserver import Table

class Model:
    def __init__(self, seconds):
        self.seconds, self.steps = seconds, 0

    def tables(self):
        return {"v": Table(1)}

    def init(self, rng, batch):
        return {"w": np.zeros(2)}

    def keys(self, batch):
        assert threading.current_thread() is not threading.main_thread(), "keys has left the computing thread"
        return {"v": np.arange(8)}

    def loss_and_grad(self, params, batch):
        self.steps += 1
        # On a busy machine, a step may take so long that the next one is computed in another thread.
        if self.steps >= 50 and self.seconds and threading.current_thread() is threading.main_thread():
            open("slept", "w").close()
            time.sleep(self.seconds)
            self.seconds = 0
        return 1.0, {name: np.ones_like(values) for name, values in params.items()}
"""


def job_with_long_step(cluster: Cluster, seconds: float) -> dict[str, Any]:
    (cluster.folder / "model.py").write_text(MODEL)
    return {
        "task": {"use": "model.py:Model", "options": {"seconds": seconds}},
        "data": {"source": "builtin:linear", "shards": 2},
        "train": {"steps": 500},
        # The server drops a worker that is silent for two seconds. By default, it also restarts one after a minute.
        "server": {"lease_s": 2.0, "stuck_s": 120.0},
    }


@pytest.mark.parametrize("seconds", [pytest.param(3, marks=pytest.mark.ci), pytest.param(60, marks=pytest.mark.long)])
def test_a_long_step_after_short_ones_keeps_its_lease(cluster: Cluster, seconds: float) -> None:
    control = cluster.server()
    cluster.workers(control, "w")
    control.submit(job_with_long_step(cluster, seconds))
    until(lambda: not control.running(), "the end of the job", seconds + DEADLINE_S)
    status = control.finish()
    assert status.state == "done", status.reason
    assert (cluster.folder / "slept").exists(), "no step was computed in the event loop"
    assert not status.rejected
    # Every lease gets the next term, so these are still the first two.
    assert [(shard.worker, shard.term) for shard in status.shards] == [("w", 1), ("w", 2)]


@pytest.mark.long
def test_a_worker_can_be_stopped_during_such_a_step(cluster: Cluster) -> None:
    control = cluster.server()
    [worker] = cluster.workers(control, "w")
    control.submit(job_with_long_step(cluster, 3600))
    until((cluster.folder / "slept").exists, "the long step")
    worker.terminate()
    assert worker.wait(DEADLINE_S) == 0
    control.when(lambda status: not status.workers)
