"""Fixtures for a conftest to import: a server for the tests that neither kill it nor change it."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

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


@pytest.fixture
def job(address: str) -> Iterator[dict[str, Any]]:
    """The arguments of `paramserver.torch.connect` for a new job whose only rank is the test itself."""
    torch = pytest.importorskip("torch")
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        yield {"address": address, "name": f"job-{uuid.uuid4().hex[:8]}", "rank": 0, "workers": 1}
