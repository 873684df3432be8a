"""A snapshot is written again only if something has changed, and what a caller was told is saved survives a kill."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

import paramserver as ps
from paramserver.snapshots.files import snapshot_files
from tests.support.processes.cluster import Cluster
from tests.support.processes.servers import Servers
from tests.support.workloads.counting import ONE, connect, total

pytestmark = pytest.mark.ci

KEYS = np.arange(8)
GRADIENT = ONE | {"t": (KEYS, -np.ones((8, 1)))}


class Counting(NamedTuple):
    """A job whose rows count its pushes."""

    servers: Servers
    client: ps.Client
    push: Callable[[], None]

    def newest_files(self) -> list[Path]:
        folder = self.servers.cluster.folder
        return [snapshot_files(folder / f"state-{number}")[-1] for number in range(self.servers.count)]

    def rows_after_a_kill(self) -> set[float]:
        for control in self.servers.controls:
            control.process.kill()
        for number in reversed(range(self.servers.count)):
            self.servers.kill(number)
        self.servers.coordinator.when_open()
        return {*self.client.pull("a")[0]["t.rows"].ravel()}


@contextmanager
def after_one_push(cluster: Cluster, count: int, **settings: Any) -> Iterator[Counting]:
    servers = Servers(cluster, count, keep=True)
    init = {"w": np.zeros(2), "t.keys": KEYS, "t.rows": np.zeros((8, 1))}
    server = connect(servers.addresses, "a", init=init, tables={"t": ps.Table(1)}, **settings)
    steps = server.steps()

    def push() -> None:
        server.push(GRADIENT)
        next(steps)

    with closing(server), ps.Client(servers.addresses) as client:
        next(steps)
        push()
        yield Counting(servers, client, push)


@pytest.mark.parametrize(("count", "mode"), [(1, "sync"), (2, "sync"), (1, "async"), (2, "async")])
def test_only_a_push_makes_the_servers_write_again(cluster: Cluster, count: int, mode: str) -> None:
    with after_one_push(cluster, count, mode=mode) as job:
        for version in 1, 2:
            first, files = job.client.checkpoint(), job.newest_files()
            assert first.version == version
            assert (job.client.checkpoint(), job.newest_files()) == (first, files)
            job.push()
        assert job.client.checkpoint() == job.client.checkpoint()
        assert job.rows_after_a_kill() == {3}


@pytest.mark.parametrize(("count", "lost"), [(1, 0), (2, 0), (2, 1)])
@pytest.mark.parametrize("lose", [Path.unlink, lambda file: file.write_bytes(b"")], ids=["deleted", "overwritten"])
def test_only_the_server_that_has_lost_its_file_writes_again(
    cluster: Cluster, count: int, lost: int, lose: Callable[[Path], object]
) -> None:
    with after_one_push(cluster, count) as job:
        job.client.checkpoint()
        before = job.newest_files()
        lose(before[lost])
        job.client.checkpoint()
        assert [number for number, file in enumerate(job.newest_files()) if file != before[number]] == [lost]
        assert job.rows_after_a_kill() == {1}


def test_pushes_after_an_unchanged_snapshot_still_reach_the_log(cluster: Cluster) -> None:
    servers = Servers(cluster, 2, keep=True)
    server = connect(servers.addresses, "a", mode="async", durability="log")
    with closing(server), ps.Client(servers.addresses) as client:
        for _ in islice(server.steps(), 3):
            assert client.checkpoint() == client.checkpoint()
            server.push(ONE)
        servers.kill(1)
        servers.kill(0)
        servers.coordinator.when_open()
        assert total(servers.addresses, "a") == 3


def test_new_settings_and_a_stop_are_written_at_the_same_version(cluster: Cluster) -> None:
    with after_one_push(cluster, 2) as job:
        saved = [job.client.checkpoint()]
        job.client.set("a", learning_rate=0.5)
        saved.append(job.client.checkpoint())
        job.client.stop("a")
        saved.append(job.client.checkpoint())
        assert {each.version for each in saved} == {1}
        assert len({each.file for each in saved}) == 3
        assert job.rows_after_a_kill() == {1}
        assert job.client.status("a").state == "stopped"
