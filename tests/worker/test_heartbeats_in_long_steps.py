"""A worker computes short steps in its event loop, and still sends heartbeats when such a step turns out to be long."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.processes.cluster import Cluster

MODEL = """
import threading, time
import numpy as np

class Model:
    steps = 0

    def init(self, rng, batch):
        return {"w": np.zeros(2)}

    def loss_and_grad(self, params, batch):
        self.steps += 1
        if self.steps == 50:
            open("thread", "w").write(threading.current_thread().name)
            time.sleep(3)
        return 1.0, {"w": np.ones(2, np.float32)}
"""


@pytest.mark.long
def test_a_long_step_after_short_ones_keeps_its_lease(tmp_path: Path) -> None:
    # On a busy machine, the step before may take so long that this one is computed in a thread.
    assert any(train(tmp_path / str(attempt)) == "MainThread" for attempt in range(5))


def train(folder: Path) -> str:
    """Train, and return the thread that computed the long step."""
    folder.mkdir()
    (folder / "model.py").write_text(MODEL)
    cluster = Cluster(folder)
    control = cluster.server()
    cluster.workers(control, "w")
    job = {
        "task": {"use": "model.py:Model"},
        "data": {"source": "builtin:linear", "shards": 1},
        "train": {"steps": 60},
        # The server drops a worker that is silent for two seconds.
        "server": {"lease_s": 2.0},
    }
    control.submit(job)
    *_, status = control.watch()
    assert status.state == "done", status.reason
    assert not status.rejected
    assert [(shard.worker, shard.term) for shard in status.shards] == [("w", 1)]
    cluster.end()
    return (folder / "thread").read_text()
