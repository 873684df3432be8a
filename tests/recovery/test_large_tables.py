"""Two real servers with large tables: readers get one version, and release what they hold."""

from __future__ import annotations

import sys
from collections.abc import Generator
from typing import Any

import grpc
import numpy as np
import pytest

import paramserver as ps
from paramserver.server.storage.locked_folder import PARTIAL_FILE
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ParamserverError
from paramserver.wire.tensors.embeddings import read_rows
from tests.support.processes.cluster import Cluster, Control, until
from tests.support.processes.open_files import has_unnamed_file
from tests.support.processes.servers import changed_server
from tests.support.storage.file_size_limit import resource_limit

pytestmark = [pytest.mark.ci, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

#: Each server has 60 MB of rows, which is more than the buffers of the connections hold.
KEYS = np.arange(30_000)
DIM = 1024


class Training:
    """A job in which each step lowers every tenth row by one. Its servers have no garbage collector."""

    def __init__(self, cluster: Cluster, max_pause_s: float = 600) -> None:
        self.folder = cluster.folder
        change = "import gc; gc.disable(); from paramserver.server.rpc import download; "
        change += f"download.MAX_PAUSE_S = {max_pause_s}"
        follower = changed_server(cluster, change, "--partition=1/2", "--state=state-1")
        (self.folder / "ready").unlink()
        self.first = changed_server(cluster, change, "--partition=0/2", "--state=state-0", "--peers", follower.address)
        self.first.when_open()
        self.servers = [self.first, follower]
        self.addresses = f"{self.first.address},{follower.address}"
        self.rows = np.repeat(KEYS.astype(np.float32)[:, None], DIM, axis=1)
        self.steps = self._steps()
        next(self.steps)

    def _steps(self) -> Generator[None, None, None]:
        init: dict[str, Any] = {"t.keys": KEYS, "t.rows": self.rows}
        settings: dict[str, Any] = {"workers": 1, "rank": 0, "steps": 3, "learning_rate": 1.0}
        with ps.connect(self.addresses, "job", init=init, tables={"t": ps.Table(DIM)}, **settings) as server:
            for _ in server.steps():
                server.pull()
                yield
                server.push({"t": (KEYS[::10], np.ones((KEYS.size // 10, DIM), np.float32))})
                self.rows[::10] -= 1

    def has_unnamed_file(self, server: Control) -> bool:
        return has_unnamed_file(server.process.pid, self.folder)

    def begin_download(self) -> Any:
        """Read the first rows of θ, and then train until both servers have saved old rows."""
        call = self.first.stub.Pull(pb.PullRequest())
        assert any(reply.HasField("rows") for reply in call)
        next(self.steps)
        until(lambda: all(map(self.has_unnamed_file, self.servers)), "the undo logs")
        return call

    def until_released(self) -> None:
        until(lambda: not any(map(self.has_unnamed_file, self.servers)), "the release of the undo logs")

    def finish(self) -> None:
        for _ in self.steps:
            pass
        assert np.array_equal(ps.read(self.addresses, "job")["t.rows"], self.rows)


def test_a_reader_that_hangs_is_dropped_by_both_servers(cluster: Cluster) -> None:
    training = Training(cluster, max_pause_s=3)
    call = training.begin_download()
    training.until_released()
    with pytest.raises(grpc.RpcError, match="has read nothing"):
        list(call)
    training.finish()


def test_a_reader_that_leaves_is_dropped_by_both_servers(cluster: Cluster) -> None:
    training = Training(cluster)
    training.begin_download().cancel()
    training.until_released()
    training.finish()


def test_a_slow_reader_gets_the_version_at_which_it_began(cluster: Cluster) -> None:
    training = Training(cluster)
    expected = training.rows.copy()
    replies = [*training.begin_download()]
    pieces = [read_rows(reply.rows, reply.payload, DIM, expected.dtype) for reply in replies if reply.HasField("rows")]
    assert pieces[-1][0][-1] == KEYS[-1]
    assert all(np.array_equal(rows, expected[keys]) for keys, rows, _ in pieces)
    training.until_released()
    training.finish()


@pytest.mark.parametrize("partition", [0, 1])
def test_a_snapshot_on_a_full_disk_leaves_nothing_and_training_continues(cluster: Cluster, partition: int) -> None:
    training = Training(cluster)
    pid = training.servers[partition].process.pid
    resource_limit(pid, 10**6)
    with ps.Client(training.first.address) as client, pytest.raises(ParamserverError, match="File too large"):
        client.checkpoint()
    resource_limit(pid, -1)
    assert not [*cluster.folder.glob(f"state-*/{PARTIAL_FILE}")]
    next(training.steps)
    training.first.when(lambda status: status.version == 1)
    training.until_released()
    training.finish()
