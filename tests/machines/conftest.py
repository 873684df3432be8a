"""Machines with their own network, processes and shared memory. Tests skip where the host does not allow them."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from benchmarks.machines import Network, Unavailable
from paramserver.system.temporary import TemporaryFolder


@cache
def _why_not(ipv6: bool) -> str:
    try:
        with TemporaryFolder() as folder, Network(folder, ipv6) as trial:
            trial.add(mbit=1)
    except Unavailable as error:
        return str(error)
    return ""


def open_network(folder: Path, ipv6: bool = False) -> Network:
    """Return a network without machines, or skip the test. For fixtures of a wider scope, and in other folders."""
    if reason := _why_not(ipv6):
        pytest.skip(reason)
    return Network(folder, ipv6)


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
