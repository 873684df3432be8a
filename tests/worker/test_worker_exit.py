"""Worker processes and custom loops exit when their job on a real server ends."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver import Worker
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobFailed
from tests.support.processes.cluster import DEADLINE_S, Cluster


def make_job(source: str = "builtin:linear", **train: Any) -> dict[str, Any]:
    return {
        "task": {"use": "linear_regression"},
        "data": {"source": source, "shards": 2, "batch_size": 0},
        "train": {"steps": 3} | train,
    }


@pytest.mark.long
def test_a_custom_loop_can_tell_how_the_job_ended(cluster: Cluster) -> None:
    control = cluster.server()
    with Worker(control.address, connect_timeout_s=DEADLINE_S) as worker:

        def steps(stops: bool = False) -> list[tuple[int, int]]:
            done = []
            for step in worker.steps():
                if stops and not done:
                    control.stub.Stop(pb.StopRequest(reason="enough"), timeout=DEADLINE_S)
                step.push({name: np.zeros_like(value) for name, value in step.theta.items()}, loss=1.0, samples=1)
                done.append((step.number, step.shard))
            return done

        control.submit(make_job())
        assert sorted(steps()) == [(step, shard) for step in range(3) for shard in range(2)]
        assert (worker.status, worker.reason) == ("done", "all 3 steps are complete")

        control.submit(make_job())
        assert steps(stops=True)
        assert (worker.status, worker.reason) == ("stopped", "enough")

        control.submit(make_job("missing.csv"))
        with pytest.raises(JobFailed, match=r"missing\.csv"):
            steps()
        control.finish()

        # A custom loop computes the gradient of one batch, but this job asks for local steps.
        control.submit(make_job(local_steps=4))
        with pytest.raises(JobFailed, match=r"the job needs train\.local_steps, which this worker does not support"):
            steps()
        assert control.running()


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
