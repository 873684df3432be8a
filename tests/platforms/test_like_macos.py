"""Training works without what macOS lacks; see like_macos/sitecustomize.py. This is no proof for a real Mac."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.platforms.other_system import OtherSystem
from tests.support.processes.cluster import subprocess_env


@pytest.fixture
def macos(tmp_path: Path) -> OtherSystem:
    path = subprocess_env(str(Path(__file__).with_name("like_macos")))["PYTHONPATH"]
    return OtherSystem([sys.executable], {"PYTHONPATH": path}, tmp_path)


def test_the_imitation_is_in_effect_and_a_server_gets_enough_descriptors(macos: OtherSystem) -> None:
    program = """
from paramserver.system import sockets
from paramserver.system.linux import memory_files, namespaces
print(memory_files.AVAILABLE, repr(namespaces.namespace("net")), sockets.raise_descriptor_limit() > 256)
"""
    assert macos.run("-c", program).split() == ["False", "''", "True"]


def test_a_killed_server_and_a_killed_worker_do_not_change_the_bits(macos: OtherSystem) -> None:
    macos.run("checks.py", "killed_server_and_worker")


def test_a_table_grows_with_the_same_bits_as_on_linux(macos: OtherSystem, tmp_path: Path) -> None:
    linux = OtherSystem([sys.executable], {}, tmp_path)
    assert macos.run("checks.py", "growing_table") == linux.run("checks.py", "growing_table")


@pytest.mark.ci
def test_children_end_with_their_parent(macos: OtherSystem) -> None:
    macos.check_that_children_end_with_their_parent()


@pytest.mark.ci
def test_a_worker_with_two_processes_trains_beside_a_linux_worker(macos: OtherSystem) -> None:
    macos.check_a_worker_beside_a_linux_worker()


def test_a_server_that_is_stopped_saves_a_last_snapshot(macos: OtherSystem) -> None:
    macos.run("checks.py", "last_snapshot")
