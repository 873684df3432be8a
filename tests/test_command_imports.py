"""A command imports only what it uses."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.support.processes.cluster import Cluster, until

pytestmark = pytest.mark.ci

COMMAND = "-v", "-m", "paramserver.cli"
FOR_TABLES = {"pyarrow", "paramserver.tabular"}


def imported(output: str) -> set[str]:
    """Return the modules that `python -v` has reported."""
    modules = set(re.findall(r"^import '([\w.]+)'", output, re.MULTILINE))
    assert "grpc" in modules
    return modules


def test_a_server_and_its_status_need_no_code_for_tables_or_workers(cluster: Cluster) -> None:
    address = f"127.0.0.1:{cluster.port()}"
    cluster.popen(*COMMAND, "serve", "--listen", address)
    until(lambda: address in cluster.logs(), "the server")
    status = subprocess.run(
        [sys.executable, *COMMAND, "status", "--server", address], capture_output=True, encoding="utf-8", check=True
    )
    assert not imported(cluster.logs()) & {*FOR_TABLES, "paramserver.worker", "paramserver.client"}
    assert not imported(status.stderr) & {*FOR_TABLES, "paramserver.worker", "paramserver.server"}


def test_the_supervisor_of_a_worker_needs_no_numpy(cluster: Cluster) -> None:
    control = cluster.server()
    cluster.popen(*COMMAND, "work", "--server", control.address, "--name", "w")
    control.joined("w")
    assert not imported(cluster.logs()) & {*FOR_TABLES, "numpy", "paramserver.server"}
