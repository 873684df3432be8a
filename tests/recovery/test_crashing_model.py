"""A model that keeps crashing its workers does not block the server forever, even if they are restarted each time."""

from __future__ import annotations

import pytest

from paramserver.server.engine.health.failures import MAX_DEATHS
from tests.support.processes.cluster import Cluster, until
from tests.support.workloads.regression import data, job

#: Simulates a crash in a C library, or the kernel's out-of-memory killer.
KILLER = """
import os, signal
import numpy as np

class Killer:
    def init(self, rng, batch):
        return {"a": np.zeros(2)}

    def loss_and_grad(self, params, batch):
        if params["a"].any():
            os.kill(os.getpid(), signal.SIGKILL)
        return 1.0, {"a": np.ones(2)}
"""


@pytest.mark.long
def test_a_model_that_kills_its_workers_fails_and_the_server_takes_the_next_job(cluster: Cluster) -> None:
    data(cluster.folder)
    (cluster.folder / "killer.py").write_text(KILLER, encoding="utf-8")
    control = cluster.server()
    control.submit(job(task__use="killer.py:Killer", data__shards=2))
    cluster.worker(control, "w")
    until(lambda: not control.running(), "the end of the job", deadline_s=120)
    status = control.status()
    assert status.state == "failed"
    assert status.reason.startswith(f"{MAX_DEATHS} workers in a row died at step 1 of shard 0, the last was worker w: ")
    control.train(job(train__steps=5))
