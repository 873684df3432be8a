"""A worker computes short steps in its event loop, and still sends heartbeats when such a step turns out to be long."""

from __future__ import annotations

import pytest

from tests.support.processes.cluster import Cluster

MODEL = """
import threading, time
import numpy as np

class Model:
    steps = 0
    has_slept = False

    def init(self, rng, batch):
        return {"w": np.zeros(2)}

    def loss_and_grad(self, params, batch):
        self.steps += 1
        # On a busy machine, a step may take so long that the next one is computed in another thread.
        if self.steps >= 50 and not self.has_slept and threading.current_thread() is threading.main_thread():
            self.has_slept = True
            open("slept", "w").close()
            time.sleep(3)
        return 1.0, {"w": np.ones(2, np.float32)}
"""


@pytest.mark.long
def test_a_long_step_after_short_ones_keeps_its_lease(cluster: Cluster) -> None:
    (cluster.folder / "model.py").write_text(MODEL)
    control = cluster.server()
    cluster.workers(control, "w")
    job = {
        "task": {"use": "model.py:Model"},
        "data": {"source": "builtin:linear", "shards": 1},
        "train": {"steps": 500},
        # The server drops a worker that is silent for two seconds.
        "server": {"lease_s": 2.0},
    }
    control.submit(job)
    *_, status = control.watch()
    assert status.state == "done", status.reason
    assert (cluster.folder / "slept").exists(), "no step was computed in the event loop"
    assert not status.rejected
    assert [(shard.worker, shard.term) for shard in status.shards] == [("w", 1)]
