"""Fixtures for the tests with JAX."""

from __future__ import annotations

import pytest

from tests.support.processes import forked


@pytest.fixture(autouse=True)
def _preloaded_jax(monkeypatch: pytest.MonkeyPatch) -> None:
    """Preload JAX, so that the forked processes of these tests need not import it."""
    monkeypatch.setattr(forked, "LIBRARIES", ("jax",))
