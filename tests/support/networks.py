"""Opens a network of emulated machines, or skips the test if the host does not allow one."""

from __future__ import annotations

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
