"""Starts, kills and restarts servers that keep their state or share θ."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, until
from tests.support.processes.forked import Process


class Servers:
    """K servers that share θ. Each can be killed and restarted at the same address."""

    def __init__(self, cluster: Cluster, count: int, keep: bool = False, arguments: Sequence[str] = ()) -> None:
        self.cluster = cluster
        self.arguments = arguments
        self.count = count
        self.keep = keep
        self.controls: list[Control] = [None] * count  # type: ignore[list-item]
        for partition in reversed(range(count)):
            self.start(partition)
        self.coordinator.when_open()

    @property
    def coordinator(self) -> Control:
        return self.controls[0]

    @property
    def addresses(self) -> str:
        return ",".join(control.address for control in self.controls)

    def start(self, partition: int) -> None:
        arguments = [*self.arguments]
        if self.count > 1:
            arguments += ["--partition", f"{partition}/{self.count}"]
            if partition == 0:
                arguments += ["--peers", ",".join(control.address for control in self.controls[1:])]
        if self.keep:
            arguments += ["--state", str(self.cluster.folder / f"state-{partition}")]
        listen = self.controls[partition].address if self.controls[partition] else "127.0.0.1:0"
        self.controls[partition] = self.cluster.server(listen, *arguments)

    def kill(self, partition: int) -> None:
        """Kill a server, and start it again."""
        process = self.controls[partition].process
        process.kill()
        process.wait()
        self.start(partition)

    def stop(self, partition: int) -> int:
        """End a server with SIGTERM, and return its exit status."""
        process = self.controls[partition].process
        process.terminate()
        return process.wait(DEADLINE_S)

    def workers(self, *names: str, transport: str = "auto") -> list[Process]:
        started = [self.worker(name, transport) for name in names]
        self.coordinator.joined(*names)
        return started

    def worker(self, name: str, transport: str = "auto") -> Process:
        return self.cluster.start(
            "worker",
            *("--server", self.addresses, "--name", name, "--base", str(self.cluster.folder)),
            *("--transport", transport),
        )


def partitioned(tables: dict[str, Any], count: int) -> dict[str, Any]:
    return {**tables, "server": {**tables.get("server", {}), "servers": count}}


def start(cluster: Cluster, listen: str = "127.0.0.1:0") -> Control:
    return cluster.server(listen, "--state", str(cluster.folder / "state"))


def kill(process: Process) -> None:
    process.kill()
    process.wait()


def start_servers(cluster: Cluster, count: int) -> list[Control]:
    """Start a coordinator with a state directory, and its followers; return the coordinator first."""
    followers = [
        cluster.server("127.0.0.1:0", "--partition", f"{number}/{count}", "--state", f"state-{number}")
        for number in range(1, count)
    ]
    peers = ["--partition", f"0/{count}", "--peers", ",".join(each.address for each in followers)] if followers else []
    first = cluster.server("127.0.0.1:0", "--state", "state", *peers)
    first.when_open()
    return [first, *followers]


def changed_server(cluster: Cluster, change: str, *options: str) -> Control:
    """Start a server after running the statement `change` in its process."""
    address, code = f"127.0.0.1:{cluster.port()}", "runpy.run_module('paramserver.server', run_name='__main__')"
    options += "--listen", address, "--address-file", "ready"
    process = cluster.popen("-c", f"import runpy; {change}; {code}", *options)
    until((cluster.folder / "ready").exists, "the server")
    cluster.controls.append(Control(address, process))
    return cluster.controls[-1]
