"""Fixtures for the tests of programs."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.processes.shared_server import address, shared_address  # noqa: F401


@pytest.fixture
def torch() -> Any:
    return pytest.importorskip("torch", reason="needs PyTorch: make test-all")
