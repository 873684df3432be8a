"""Starts the dashboard as a process."""

from __future__ import annotations

from tests.support.processes.cluster import Cluster, until
from tests.support.processes.forked import Process


def start_dashboard(cluster: Cluster, server: str, *further: str) -> tuple[str, Process]:
    """Return the link and the process of a new dashboard."""
    file = cluster.folder / f"dashboard-{len(cluster.processes)}"
    options = "--server", server, "--listen", "127.0.0.1:0", "--address-file", str(file)
    process = cluster.start("cli", "dashboard", *options, *further)
    until(lambda: file.exists() or process.poll() is not None, "the dashboard's address")
    assert process.poll() is None, cluster.logs()
    return file.read_text(encoding="utf-8"), process
