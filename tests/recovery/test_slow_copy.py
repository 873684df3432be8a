"""While servers copy a large θ, only training waits."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import paramserver as ps
from paramserver.system.mapped_files import is_large
from paramserver.wire.transport.data_channel import MAX_BYTES
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.processes.servers import changed_server
from tests.support.workloads.launched_kinds import Project

LEASE_S = 4

#: Every θ counts as large, and its copy waits while the file `hold` exists.
SLOW_COPY = """
import os, time
from paramserver.server.storage import snapshot

def start_copy(theta, copy, real=snapshot._start_copy):
    def slow_copy():
        while os.path.exists("hold"):
            open(f"copying-{os.getpid()}", "w").close()
            time.sleep(0.01)
        return copy()

    return real(theta, slow_copy)

snapshot._start_copy = start_copy
snapshot.is_large = lambda _: True
"""


@pytest.mark.parametrize(
    "call", [pytest.param("checkpoint", marks=pytest.mark.ci), pytest.param("pull", marks=pytest.mark.long)]
)
def test_both_servers_copy_at_once_keep_answering_and_lose_no_worker(
    cluster: Cluster, call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = cluster.folder
    monkeypatch.chdir(folder)
    project = Project(folder)
    project.slow.touch()
    text = (folder / "job.toml").read_text().replace("server = {", f"server = {{ servers = 2, lease_s = {LEASE_S},")
    (folder / "two.toml").write_text(text)
    change = f"exec({SLOW_COPY!r})"
    follower = changed_server(cluster, change, "--partition=1/2", "--state=state-1")
    (folder / "ready").unlink()
    first = changed_server(cluster, change, "--partition=0/2", "--state=state-0", "--peers", follower.address)
    first.when_open()
    cluster.start("worker", "--server", f"{first.address},{follower.address}", "--base", str(folder))
    with ps.Client(first.address, DEADLINE_S) as client, ThreadPoolExecutor(1) as thread:
        client.submit(ps.Job.from_toml(folder / "two.toml"))
        until(lambda: first.status().version > 2, "some steps")
        (folder / "hold").touch()
        try:
            copying = thread.submit(getattr(client, call))
            until(lambda: len([*folder.glob("copying-*")]) == 2, "both copies")
            version = first.status().version
            # The pause has to outlast the worker's lease.
            time.sleep(LEASE_S + 1)
            assert first.status().version == follower.status().version == version
        finally:
            (folder / "hold").unlink()
        copying.result(DEADLINE_S)
        until(lambda: first.status().version > version + 1, "further steps")
        _, deaths = client.timeline()
        assert not deaths


def test_a_theta_that_fits_in_a_unary_push_is_never_copied_in_a_thread() -> None:
    # `UnaryRank` expects its events to be handled at once.
    assert not is_large(MAX_BYTES - 1)
