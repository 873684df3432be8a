"""Memory files count as available exactly where they can be used."""

from __future__ import annotations

import os
import runpy
import socket
import sys

import pytest

from paramserver.system.linux import memory_files

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


def test_a_python_without_memfd_create_still_creates_memory_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    module = runpy.run_path(memory_files.__file__)
    assert module["AVAILABLE"]
    os.close(module["create"]())


def test_memory_files_need_a_socket_that_names_the_user_of_its_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(socket, "SO_PEERCRED")
    assert not runpy.run_path(memory_files.__file__)["AVAILABLE"]
