"""The server for the tests of the unary calls."""

from __future__ import annotations

import pytest

from tests.support.processes.cluster import Cluster, Control
from tests.support.processes.servers import start


@pytest.fixture
def control(cluster: Cluster) -> Control:
    """A server process with a state directory."""
    return start(cluster)
