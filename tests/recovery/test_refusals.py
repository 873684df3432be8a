"""A refused request changes nothing, and no job starts again over updates that were saved."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from tests.support.processes.cluster import Cluster
from tests.support.processes.servers import Servers, kill
from tests.support.storage.disk_faults import flip
from tests.support.storage.file_size_limit import resource_limit
from tests.support.workloads.counting import count, total

pytestmark = pytest.mark.long


def snapshots(cluster: Cluster) -> set[Path]:
    return {*cluster.folder.glob("state-*/**/*.safetensors")}


@pytest.mark.parametrize(("size", "full"), [(1, 0), (2, 0), (2, 1)])
# With 100 kB, the list of jobs still fits, and must not remember the refused length.
@pytest.mark.parametrize(("refused", "limit"), [("job", 100_000), ("other", 500)])
def test_a_request_that_is_refused_for_a_full_disk_leaves_the_model_as_it_was(
    cluster: Cluster, size: int, full: int, refused: str, limit: int
) -> None:
    servers = Servers(cluster, size, keep=True)
    rows = {"t.keys": np.arange(8000), "t.rows": np.ones((8000, 8))}
    large = {"init": {"w": np.zeros(2), **rows}, "tables": {"t": ps.Table(8)}}
    count(servers.addresses, "job", **large)
    resource_limit(servers.controls[full].process.pid, limit)
    with pytest.raises(ps.RequestError, match="File too large"):
        count(servers.addresses, refused, steps=7, **large)
    assert total(servers.addresses, "job") == 5
    assert not [*cluster.folder.glob("state-*/staged-*")]
    servers.kill(full)
    assert count(servers.addresses, "job", steps=7, **large) == ([5, 6], 7)


@pytest.mark.parametrize("is_earlier", [False, True])
def test_a_job_whose_follower_has_lost_its_state_is_refused_until_that_is_back(
    cluster: Cluster, is_earlier: bool
) -> None:
    servers, state = Servers(cluster, 2, keep=True), cluster.folder / "state-1"
    count(servers.addresses, "job")
    if is_earlier:
        count(servers.addresses, "other")
    kill(servers.controls[1].process)
    away = state.rename(cluster.folder / "away")
    servers.start(1)
    before = snapshots(cluster)
    with pytest.raises(ps.RequestError, match=r"partition 1 .* has no readable state.*choose a new name"):
        count(servers.addresses, "job", steps=7)
    assert snapshots(cluster) == before
    kill(servers.controls[1].process)
    shutil.rmtree(state)
    away.rename(state)
    servers.start(1)
    assert count(servers.addresses, "job", steps=7) == ([5, 6], 7)


@pytest.mark.parametrize("lost", ["*.*", "*.safetensors"])
def test_a_coordinator_without_its_state_starts_nothing_over_the_followers_part(cluster: Cluster, lost: str) -> None:
    servers = Servers(cluster, 2, keep=True)
    count(servers.addresses, "job")
    for file in (*cluster.folder.glob(f"state-0/{lost}"), *cluster.folder.glob("state-0/newest-*")):
        if file.name != "server.json":
            file.unlink()
    servers.kill(0)
    before = snapshots(cluster)
    with pytest.raises(ps.RequestError, match=r"keeps version 5 .* files out of each state directory"):
        count(servers.addresses, "job", steps=7)
    assert snapshots(cluster) == before
    for file in (*before, *cluster.folder.glob("state-1/newest-*")):
        file.unlink()
    servers.kill(1)
    assert count(servers.addresses, "job", steps=2) == ([0, 1], 2)


def test_a_local_run_that_lacks_a_part_is_refused_and_keeps_its_result(tmp_path: Path) -> None:
    x = np.random.default_rng(0).normal(size=(40, 2))
    train = partial(
        ps.train, "linear_regression", (x, x[:, 0]), optimizer="sgd", workers=1, servers=2, run=tmp_path / "run"
    )
    result = train(steps=3)
    shutil.rmtree(tmp_path / "run" / "state" / "server-1")
    with pytest.raises(ps.RequestError, match=r"server-1 has no parameters.*new run directory"):
        train(steps=5)
    assert train(steps=3).theta_sha256 == result.theta_sha256


def test_an_earlier_job_with_a_damaged_result_is_refused_and_keeps_the_file(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    for name, steps in (("job", 3), ("other", 1), ("job", 5), ("other", 2)):
        count(servers.addresses, name, steps=steps)
    result = max(cluster.folder.glob("state-0/finished/*"))
    flip(result)
    with pytest.raises(ps.JobFailed, match="no longer has its parameters"):
        total(servers.addresses, "job")
    with pytest.raises(ps.RequestError, match=r"is damaged or missing; nothing was deleted.*choose a new name"):
        count(servers.addresses, "job", steps=7)
    flip(result)
    assert count(servers.addresses, "job", steps=7) == ([5, 6], 7)
