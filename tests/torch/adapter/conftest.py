"""Fixtures for the tests of PyTorch loops."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.processes.shared_server import address, shared_address  # noqa: F401


@pytest.fixture
def job(address: str) -> Iterator[dict[str, Any]]:  # noqa: F811
    """The arguments of `connect` for a new job whose only rank is the test itself."""
    torch = pytest.importorskip("torch")
    with torch.random.fork_rng():
        torch.manual_seed(0)
        yield {"address": address, "name": f"job-{uuid.uuid4().hex[:8]}", "rank": 0, "workers": 1}
