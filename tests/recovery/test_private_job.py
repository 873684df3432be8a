"""A private job survives `kill -9` without drawing any new noise."""

from __future__ import annotations

import shutil

import pytest

import paramserver as ps
from paramserver.cli.status_json import summary
from paramserver.client.privacy import compute_epsilon
from tests.support.processes.cluster import Cluster
from tests.support.processes.servers import kill, start
from tests.support.workloads.recovery_job import STEPS, slow_job
from tests.support.workloads.regression import ROWS


@pytest.mark.long
def test_kills_change_neither_the_parameters_nor_epsilon(cluster: Cluster) -> None:
    tables = slow_job(cluster, data__batch_size=6, data__batch_of="step", server__snapshot_every_s=0.5)
    control = start(cluster)
    control.submit(tables | {"privacy": {"noise": 1.5}}, "j")
    # The undisturbed run needs the same secret, which is on disk as soon as the job is accepted.
    kill(control.process)
    shutil.copytree(cluster.folder / "state", cluster.folder / "copy")
    calm = cluster.server("127.0.0.1:0", "--state", str(cluster.folder / "copy"))
    cluster.workers(calm, "alone")
    assert calm.finish().state == "done"

    control = start(cluster)
    with ps.Client(control.address) as client, pytest.raises(ps.RequestError, match="privacy"):
        client.set(backup_workers=1)
    workers = cluster.workers(control, "a", "b", "c", "d")
    for version in (0, 40, 80):
        control.when(lambda status, v=version: status.version > v)
        kill(workers.pop())
        control.when(lambda status, v=version: status.version > v + 10)
        kill(control.process)
        control = start(cluster, control.address)
    assert control.finish().state == "done"
    assert control.bits() == calm.bits()
    status = summary(control.status())
    assert (status["version"], status["loss"]) == (STEPS, None)
    assert status["privacy"]["epsilon"] == compute_epsilon(6 / ROWS, 1.5, STEPS, 1e-5)
