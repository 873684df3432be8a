"""Machines with their own network, processes and shared memory. Tests skip where the host does not allow them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.machines import Network
from tests.support.networks import open_network


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    """A network whose machines work in `tmp_path`: `network.add(mbit)` starts one."""
    with open_network(tmp_path) as opened:
        yield opened


@pytest.fixture
def network6(tmp_path: Path) -> Iterator[Network]:
    """The same with IPv6 only."""
    with open_network(tmp_path, ipv6=True) as opened:
        yield opened
