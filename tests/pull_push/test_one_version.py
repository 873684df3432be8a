"""In `sync`, a program gets one version of θ between two pushes, or learns that a crash has prevented this."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from unittest.mock import patch

import numpy as np
import pytest

import paramserver as ps
from paramserver.pull_push.step_source import StepSource
from tests.support.processes.cluster import Cluster
from tests.support.processes.servers import Servers
from tests.support.workloads.counting import ONE, connect

pytestmark = [
    pytest.mark.ci,
    pytest.mark.exhaustive,
    pytest.mark.parametrize(("count", "killed"), [(2, 0), (2, 1), (1, 0)]),
]

KEYS = np.arange(8)
GRADIENT = ONE | {"t": (KEYS, -np.ones((8, 1)))}

#: Dense values and rows count the pushes from here, so zeros belong to no version.
FIRST = 100


def after_three_steps(servers: Servers) -> tuple[ps.Connection, Iterator[int]]:
    init = {"w": np.full(2, FIRST, float), "t.keys": KEYS, "t.rows": np.full((8, 1), FIRST, float)}
    server = connect(servers.addresses, "a", init=init, tables={"t": ps.Table(1)})
    steps = server.steps()
    for step in islice(steps, 3):
        if step == 1:
            assert server.checkpoint()
        server.push(GRADIENT)
    return server, steps


def dense_version(server: ps.Connection) -> float:
    return float(server.pull()["w"][0]) - FIRST


def row_versions(server: ps.Connection) -> set[float]:
    return {*server.pull(rows={"t": KEYS})["t"].ravel() - FIRST}


def finish(server: ps.Connection, steps: Iterator[int]) -> list[int]:
    remaining = []
    for step in steps:
        remaining.append(step)
        assert row_versions(server) == {dense_version(server)} == {step}
        assert not server.is_withdrawn
        server.push(GRADIENT)
    assert row_versions(server) == {dense_version(server)} == {5}
    return remaining


def test_between_steps_a_pull_raises_and_the_loop_can_continue(cluster: Cluster, count: int, killed: int) -> None:
    servers = Servers(cluster, count, keep=True)
    server, steps = after_three_steps(servers)
    with server:
        assert dense_version(server) == 3
        servers.kill(killed)
        with pytest.raises(ps.RolledBack, match=r"from version 3 to 1 .* server\.checkpoint"):
            row_versions(server)
        assert finish(server, steps) == [1, 2, 3, 4]


def test_a_pull_that_is_interrupted_while_it_reconnects_can_be_repeated(
    cluster: Cluster, count: int, killed: int
) -> None:
    servers = Servers(cluster, count, keep=True)
    server, steps = after_three_steps(servers)
    with server:
        assert dense_version(server) == 3
        assert server.checkpoint()
        servers.kill(killed)
        # The pull finds that its step is lost, and Ctrl-C comes while it waits for the next one.
        with patch.object(StepSource, "peek_step", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
            row_versions(server)
        assert row_versions(server) == {3}
        assert finish(server, steps) == [3, 4]


def test_a_step_is_marked_as_withdrawn_and_gets_real_rows_through_further_crashes(
    cluster: Cluster, count: int, killed: int
) -> None:
    servers = Servers(cluster, count, keep=True)
    server, steps = after_three_steps(servers)
    with server:
        assert next(steps) == dense_version(server) == 3
        for _ in range(2):
            servers.kill(killed)
            assert row_versions(server) == {1}
            assert server.is_withdrawn
            assert not server.checkpoint()
        server.push(GRADIENT)
        assert finish(server, steps) == [1, 2, 3, 4]


def test_after_a_checkpoint_a_crash_changes_nothing(cluster: Cluster, count: int, killed: int) -> None:
    servers = Servers(cluster, count, keep=True)
    server, steps = after_three_steps(servers)
    with server:
        assert dense_version(server) == 3
        assert server.checkpoint()
        servers.kill(killed)
        assert row_versions(server) == {3}
        assert finish(server, steps) == [3, 4]


def test_a_checkpoint_after_a_crash_says_that_it_is_too_late(cluster: Cluster, count: int, killed: int) -> None:
    servers = Servers(cluster, count, keep=True)
    server, _ = after_three_steps(servers)
    with pytest.raises(ps.JobFailed, match="has lost the pushes"), server:  # noqa: PT012
        assert dense_version(server) == 3
        servers.kill(killed)
        assert not server.checkpoint()
