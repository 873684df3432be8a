"""Fixtures for the tests with PyTorch and JAX."""

from __future__ import annotations

import re
from importlib import import_module
from typing import Any

import pytest

from tests.processes import forked


@pytest.fixture(autouse=True)
def _loaded_framework(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Preload the framework, so that the forked processes of these tests need not import it."""
    monkeypatch.setattr(forked, "LIBRARIES", ("jax" if re.search("jax|flax", request.node.nodeid) else "torch",))


@pytest.fixture(params=["tests.torch.on_server", "paramserver.torch"], ids=["on the server", "in a loop"])
def either(request: pytest.FixtureRequest) -> Any:
    """Each of the two calls that train a module."""
    return import_module(request.param).train
