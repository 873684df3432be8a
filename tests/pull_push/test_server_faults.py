"""What a loop sees if its server is killed, or cannot write."""

from __future__ import annotations

import signal
from itertools import islice

import numpy as np
import pytest

import paramserver as ps
from tests.support.processes.cluster import Cluster, until
from tests.support.processes.servers import Servers
from tests.support.storage.file_size_limit import resource_limit
from tests.support.workloads.counting import ONE, connect, count, in_thread, total

pytestmark = pytest.mark.ci


@pytest.mark.exhaustive
@pytest.mark.parametrize("pulls_rows", [True, False])
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize(("count", "killed"), [(1, 0), (2, 1)])
def test_after_a_crash_the_steps_go_back_to_the_snapshot_and_one_line_says_so(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, count: int, killed: int, mode: str, pulls_rows: bool
) -> None:
    servers, steps = Servers(cluster, count, keep=True), []
    with connect(servers.addresses, "crash", mode=mode, tables={"t": ps.Table(1)}) as server:
        for step in server.steps():
            steps.append(step)
            if len(steps) == 2:
                with ps.Client(servers.addresses) as client:
                    client.checkpoint()
            if len(steps) == 4:
                servers.kill(killed)
            if pulls_rows:
                server.pull(rows={"t": range(8)})
            server.push(ONE | {"t": (range(8), -np.ones((8, 1)))})
        servers.kill(killed)
    assert steps == [0, 1, 2, 3, 1, 2, 3, 4]
    assert caplog.text.count("gone back from version 3 to the saved version 1, so the next step is step 1") == 1
    result = ps.read(servers.addresses, "crash")
    assert {*result["w"], *result["t.rows"].ravel()} == {5}


def test_with_the_log_every_push_that_has_returned_is_in_theta(cluster: Cluster) -> None:
    servers, steps = Servers(cluster, 1, keep=True), []
    with connect(servers.addresses, "log", mode="async", durability="log") as server:
        for step in server.steps():
            steps.append(step)
            if step == 1:
                servers.kill(0)
            server.push(ONE)
            if step in (1, 3):
                servers.kill(0)
            assert total(servers.addresses, "log") == step + 1
    assert steps == [0, 1, 2, 3, 4]


def test_a_server_without_state_refuses_the_log_and_its_crash_fails_the_loop(cluster: Cluster) -> None:
    servers = Servers(cluster, 1)
    with pytest.raises(ps.RequestError, match="--no-state"):
        connect(servers.addresses, "log", mode="async", durability="log")
    with pytest.raises(ps.JobFailed, match="--state"), connect(servers.addresses, "lost") as server:  # noqa: PT012
        for _ in server.steps():
            servers.kill(0)
            # Another run with the same name must not be taken for this one.
            count(servers.addresses, "lost")
            server.push(ONE)


def test_the_loop_does_not_end_while_the_result_cannot_be_saved(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    servers, ones = Servers(cluster, 1, keep=True), np.ones(100_000)
    pid = servers.coordinator.process.pid

    def work() -> None:
        with connect(servers.addresses, "full", init={"w": 0 * ones}, snapshot_every_s=0.2) as server:
            for _ in server.steps():
                resource_limit(pid, 100_000)
                server.push({"w": -ones})

    worker = in_thread(work)
    until(lambda: "waiting for the server to save the result" in caplog.text, "the worker to wait")
    assert not worker.done()
    resource_limit(pid, -1)
    worker.result()
    servers.kill(0)
    assert total(servers.addresses, "full") == 5


@pytest.mark.exhaustive
@pytest.mark.parametrize("pushes_first", [True, False])
def test_a_stop_just_after_a_crash_does_not_make_the_snapshot_the_result(cluster: Cluster, pushes_first: bool) -> None:
    servers = Servers(cluster, 1, keep=True)

    def stop_at_step_3(server: ps.Connection) -> None:
        for _ in islice(server.steps(), 3):
            server.push(ONE)
        next(server.steps())
        servers.kill(0)
        if pushes_first:
            server.push(ONE)
        server.stop()

    with pytest.raises(ps.JobFailed, match="lost the pushes of steps 0 to"), connect(servers.addresses, "a") as server:
        stop_at_step_3(server)
    assert count(servers.addresses, "a") == ([0, 1, 2, 3, 4], 5)


@pytest.mark.exhaustive
@pytest.mark.parametrize("rank", [None, 0])
def test_a_worker_that_leaves_just_after_a_crash_hears_of_its_lost_pushes(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, rank: int | None
) -> None:
    servers = Servers(cluster, 1, keep=True)
    with connect(servers.addresses, "leaves", mode="async", steps=None, rank=rank) as server:
        for step in server.steps():
            if step == 3:
                servers.kill(0)
                break
            server.push(ONE)
    assert "the server has lost the pushes of steps 0 to 2" in caplog.text


@pytest.mark.parametrize("rank", [0, None])
def test_a_worker_blames_a_frozen_follower_and_not_itself(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, rank: int | None
) -> None:
    servers = Servers(cluster, 2)
    follower = servers.controls[1].process

    def thaw() -> None:
        try:
            until(lambda: "waiting for" in caplog.text, "the worker to say why it waits")
        finally:
            follower.send_signal(signal.SIGCONT)

    with connect(servers.addresses, "frozen", rank=rank) as server:
        for step in server.steps():
            if step == 1:
                follower.send_signal(signal.SIGSTOP)
                in_thread(thaw)
            server.push(ONE)
    assert "waiting for one of the servers or the network" in caplog.text
    assert "(computing)" not in caplog.text
