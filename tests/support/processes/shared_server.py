"""Fixtures for a conftest to import: a server for the tests that neither kill it nor change it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import pytest

import paramserver as ps
from paramserver.wire.errors import NotReady
from tests.support.processes.cluster import Cluster
from tests.support.processes.servers import start


@pytest.fixture(scope="module")
def shared_address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = Cluster(tmp_path_factory.mktemp("server"))
    yield start(cluster).address
    cluster.end()


@pytest.fixture
def address(shared_address: str) -> Iterator[str]:
    """The address of an idle server with a state directory."""
    yield shared_address
    with ps.Client(shared_address) as client, suppress(NotReady):
        client.stop()
