"""Fixtures for the tests with PyTorch."""

from __future__ import annotations

import pytest

from tests.support.processes import forked


@pytest.fixture(autouse=True)
def _preloaded_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Preload PyTorch, so that the forked processes of these tests need not import it."""
    monkeypatch.setattr(forked, "LIBRARIES", ("torch",))
