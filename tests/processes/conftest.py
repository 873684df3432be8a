"""The fixture that ends the processes of a test, and checks that no process or port is left."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.cluster import Cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Processes for one test."""
    found = Cluster(tmp_path)
    yield found
    found.end()
