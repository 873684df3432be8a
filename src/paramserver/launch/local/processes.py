"""The process of a run's own server, and how to wait for processes and stop them."""

from __future__ import annotations

import math
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from paramserver.system.processes import LONGEST_START_S
from paramserver.system.supervisor import LocalProcess, Supervised, Supervisor
from paramserver.wire.errors import JobFailed
from paramserver.wire.tensors.partitions import ALONE, Place
from paramserver.wire.transport.address import join_address, split_address

#: How long a process may take to start.
START_S = LONGEST_START_S
#: Time between SIGTERM and SIGKILL.
GRACE_S = 5.0

_POLL_S = 0.01


class ServerProcess(LocalProcess):
    """A server that writes its address to `LOGS/NAME.address`, and keeps its port if it is restarted.

    Args:
        key: the only key that it accepts.
        state: its state directory, if it has one.
        base: the directory from which it loads any method that a job names; None: it loads no code.
        peers: the addresses of the followers, if this is their coordinator.
        is_for_one_job: whether it refuses a second job.
    """

    def __init__(
        self,
        name: str,
        logs: Path,
        key: str,
        listen: str,
        state: Path | None,
        base: Path | None,
        place: Place = ALONE,
        peers: Sequence[str] = (),
        is_for_one_job: bool = False,
    ) -> None:
        self.address_file, self._state, self._host = logs / f"{name}.address", state, split_address(listen)[0]
        self.address_file.unlink(missing_ok=True)
        arguments = ["--listen", listen, "--address-file", str(self.address_file)]
        if place != ALONE:
            arguments += "--partition", f"{place.partition}/{place.partitions}"
        if peers:
            arguments += "--peers", ",".join(peers)
        if state is not None:
            arguments += "--state", str(state)
        if base is not None:
            arguments += "--base", str(base), "--unrestricted"
        if is_for_one_job:
            # Each edit of a script is another job, whose states may be large.
            arguments += "--one-job", "--keep-jobs", "5"
        module = "paramserver.server" if base is None else "paramserver.launch.local.server"
        super().__init__(name, logs, module, *arguments, key=key)

    def wait_for_address(self) -> str:
        """Wait until the server listens, and return the address at which this machine reaches it.

        Raises:
            JobFailed: if it does not start.
        """
        if not wait_until(lambda: self.address_file.exists() or not self.alive, timeout_s=START_S):
            raise JobFailed(f"{self.name} has not started within {START_S:g} s; see {self.address_file.parent}")
        if not self.address_file.exists():
            raise JobFailed(self.exit_report())
        port = split_address(self.address_file.read_text(encoding="utf-8").strip())[1]
        # Workers and clients look for a restarted server at the same address.
        self.arguments = ("--listen", join_address(self._host, port), *self.arguments[2:])
        return join_address(local_host(self._host), port)

    def check(self, supervisor: Supervisor) -> None:
        """Restart the server if it has died.

        Raises:
            JobFailed: if it has died too often, or has no state directory, so that its job is gone.
        """
        if not self.alive and not (self._state and supervisor.keep_running(self)):
            raise JobFailed(self.exit_report())


def local_host(host: str) -> str:
    """Return the host at which this machine reaches a server that listens on `host`."""
    return "127.0.0.1" if host in ("::", "0.0.0.0") else host


def stop_processes(*groups: Sequence[Supervised]) -> None:
    """Stop one group after the other with SIGTERM and, after `GRACE_S` seconds or Ctrl-C, with SIGKILL."""
    try:
        for group in groups:
            for member in group:
                member.process.terminate()
            deadline = time.monotonic() + GRACE_S
            for member in group:
                with suppress(subprocess.TimeoutExpired):
                    member.process.wait(max(0.0, deadline - time.monotonic()))
                member.process.kill()
    finally:
        processes = [member.process for group in groups for member in group]
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()


def wait_until(
    is_done: Callable[[], bool], check: Callable[[], None] = lambda: None, timeout_s: float = math.inf
) -> bool:
    """Wait until `is_done` returns True, and return whether it did in time. `check` may raise to stop waiting."""
    deadline = time.monotonic() + timeout_s
    while not is_done():
        if time.monotonic() > deadline:
            return False
        check()
        time.sleep(_POLL_S)
    return True
