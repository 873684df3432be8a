"""Several servers, their workers and clients, each in a container whose memory is limited and recorded."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from benchmarks.large_data.compose import Compose, Usage
from benchmarks.large_data.table import MB

PORT = 50051
POLL_EVERY_S = 0.05
#: Asking Docker which containers are running is slow, so it is done less often.
INSPECT_EVERY_S = 1.0
DEADLINE_S = 1800


class ContainerCluster:
    """Starts containers from the services of `model_containers.yml`. A failure exits with their logs."""

    def __init__(self, compose: Compose) -> None:
        self._compose = compose
        self.servers: list[str] = []
        self._workers: list[str] = []
        #: The containers that have not been removed.
        self._containers: list[str] = []
        #: What each container has used, by its name without that of the project. It is recorded at the removal.
        self.usages: dict[str, Usage] = {}
        #: Begins the name of each container, and tells clusters of different sizes apart.
        self._prefix = ""

    def serve(self, servers: int, workers: int, server_memory_mb: int) -> None:
        """Start empty servers and workers, and wait until all have joined. A limit of 0 means none."""
        self._compose.variables["SERVER_MEMORY_BYTES"] = str(server_memory_mb * MB)
        self._prefix = f"{self._compose.name}-{servers}-"
        addresses = [f"{self._prefix}server{number}:{PORT}" for number in range(servers)]
        # The coordinator starts last, so that the names of the others can be resolved.
        for number in reversed(range(servers)):
            command = f"serve --listen 0.0.0.0:{PORT} --state state --address-file /tmp/address"
            command += f" --partition {number}/{servers}"
            if number == 0 and servers > 1:
                command += f" --peers {','.join(addresses[1:])}"
            self.servers.insert(0, self.start(f"server{number}", "server", command))
            # The first server creates the key that all other containers need.
            self.wait_until(lambda: "address" in self._compose.docker("exec", self.servers[0], "ls", "/tmp").split())
        for number in range(workers):
            command = f"work --server {','.join(addresses)} --base folder"
            self._workers.append(self.start(f"worker{number}", "worker", command))
        self.wait_until(lambda: len(self.status()["workers"]) == workers)

    def start(self, name: str, service: str, command: str) -> str:
        """Start a `paramserver` command in a new container, and return the container's full name."""
        container = self._prefix + name
        self._compose.docker(f"compose run --detach -T --no-deps --name {container} {service} paramserver {command}")
        self._containers.append(container)
        self._compose.watch(container)
        return container

    def start_training(self, name: str, job: str, run: str) -> str:
        """Start a client for a file in the job's folder, and return its container."""
        options = f"--server {self.servers[0]}:{PORT} --run {run}"
        return self.start(name, "client", f"train folder/{job} {options}")

    def finish(self, container: str, exit_status: int = 0) -> None:
        """Wait for a container to end, and remove it."""
        self.wait_until(lambda: not self._state(container)["Running"], INSPECT_EVERY_S, may_end=container)
        if self._state(container)["ExitCode"] != exit_status:
            raise self._failure(self._describe_end(container))
        self._remove(container)

    def command(self, words: str) -> str:
        """Send the coordinator a `paramserver` command from a temporary container, and return its output."""
        address = f"{self.servers[0]}:{PORT}"
        return self._compose.docker(f"compose run --rm -T --no-deps client paramserver {words} --server {address}")

    def status(self) -> Any:
        """Return the coordinator's status."""
        return json.loads(self.command("status --json --timeout 120"))

    @contextmanager
    def workers_paused(self) -> Iterator[None]:
        """Freeze the workers, so that training cannot advance."""
        self._compose.docker("pause", *self._workers)
        try:
            yield
        finally:
            self._compose.docker("unpause", *self._workers)

    def kill_and_restart(self, container: str) -> None:
        """Send a container SIGKILL, and start it again with its volumes."""
        self._compose.docker("kill", container)
        self._compose.docker("wait", container)
        self._record(container, suffix=" until killed")
        self._compose.docker("start", container)
        self._compose.watch(container)

    def wait_until(self, condition: Callable[[], bool], every_s: float = POLL_EVERY_S, may_end: str = "") -> None:
        """Wait for a condition. Exit after `DEADLINE_S`, or if any container other than `may_end` ends first."""
        began = inspected_at = time.monotonic()
        while not condition():
            now = time.monotonic()
            if now - began > DEADLINE_S:
                raise self._failure(f"still waiting after {DEADLINE_S} s")
            if now - inspected_at > INSPECT_EVERY_S:
                inspected_at = now
                running = self._compose.docker("ps --format {{.Names}}").split()
                for container in self._containers:
                    if container not in running and container != may_end:
                        raise self._failure(self._describe_end(container))
            time.sleep(every_s)

    def remove_all(self) -> None:
        """Remove all containers, with the states of the servers and the caches of the workers."""
        for container in sorted(self._containers):
            self._remove(container)
        self.servers = []
        self._workers = []

    def _remove(self, container: str) -> None:
        self._record(container)
        self._compose.docker("rm --force --volumes", container)
        self._containers.remove(container)

    def _record(self, container: str, suffix: str = "") -> None:
        usage = self._compose.usage(container)
        # If the kernel kills the main process, the container ends before its counters are sampled again.
        if self._state(container)["OOMKilled"]:
            usage = usage._replace(oom_kills=usage.oom_kills or 1)
        self.usages[container.removeprefix(f"{self._compose.name}-") + suffix] = usage

    def _state(self, container: str) -> Any:
        return json.loads(self._compose.docker("inspect --format", "{{json .State}}", container))

    def _describe_end(self, container: str) -> str:
        state = self._state(container)
        cause = ", out of memory" if state["OOMKilled"] else ""
        return f"{container} has ended with status {state['ExitCode']}{cause}"

    def _failure(self, reason: str) -> SystemExit:
        for container in self._containers:
            print(f"Log of {container}:", flush=True)
            self._compose.start("logs --tail 20", container).wait()
        return SystemExit(f"FAIL: {reason}")
