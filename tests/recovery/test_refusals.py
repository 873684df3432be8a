"""A refused request changes nothing, and no job starts again over updates that were saved."""

from __future__ import annotations

import shutil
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


def test_a_coordinator_without_its_state_starts_nothing_over_the_followers_part(cluster: Cluster) -> None:
    servers = Servers(cluster, 2, keep=True)
    count(servers.addresses, "job")
    shutil.rmtree(cluster.folder / "state-0")
    servers.kill(0)
    before = snapshots(cluster)
    with pytest.raises(ps.RequestError, match=r"keeps version 5 .* start all servers with empty state directories"):
        count(servers.addresses, "job", steps=7)
    assert snapshots(cluster) == before
    shutil.rmtree(cluster.folder / "state-1")
    servers.kill(1)
    assert count(servers.addresses, "job", steps=2) == ([0, 1], 2)


def test_an_earlier_job_with_a_damaged_result_is_refused_and_keeps_the_file(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    for name in ("job", "other"):
        count(servers.addresses, name)
    (result,) = cluster.folder.glob("state-0/finished/*")
    flip(result)
    with pytest.raises(ps.RequestError, match=r"is damaged; nothing was deleted.*choose a new name"):
        count(servers.addresses, "job", steps=7)
    flip(result)
    assert count(servers.addresses, "job", steps=7) == ([5, 6], 7)
