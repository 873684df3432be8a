"""Two servers of a checkout in a temporary folder, their clients, and a record of their memory and steps.

The benchmark's own process never imports `paramserver`, so it can measure any checkout.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple, Self

from benchmarks.large_data.large_table.load import SERVERS, STEPS_FILE, Load
from benchmarks.large_data.large_table.memory_limit import join_group, memory_groups, set_limit

ROOT = Path(__file__).parents[3]
SAMPLE_INTERVAL_S = 0.01
POLL_INTERVAL_S = 0.02
#: A wait may take a minute, and this much more for each GB of the table.
DEADLINE_S_PER_GB = 120

Process = subprocess.Popen[bytes]


class PhaseFailed(Exception):
    """A process has ended or hangs, for example for lack of memory."""


class Step(NamedTuple):
    """A step that has begun, with the monotonic time."""

    number: int
    began: float


class Reply(NamedTuple):
    """The result of an action in `clients`, with monotonic times."""

    began: float
    ended: float
    result: Any


class Servers(ExitStack):
    """Runs the servers during a `with` block, and leaves nothing behind.

    Args:
        tree: the checkout.
        limit_shares: the memory that each server may use beyond that of an empty server; None for no limit.
    """

    def __init__(self, tree: Path, load: Load, limit_shares: float | None) -> None:
        super().__init__()
        self.load = load
        self.addresses = _free_addresses()
        self._tree = tree
        self._limit_shares = limit_shares
        #: The processes that are expected to run or to succeed, by name.
        self._processes: dict[str, Process] = {}
        self._steps: list[Step] = []
        #: The monotonic time, the number of a server, and its private bytes.
        self._samples: list[tuple[float, int, int]] = []

    def __enter__(self) -> Self:
        try:
            self._set_up()
        except BaseException:
            self.close()
            raise
        return self

    def _set_up(self) -> None:
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="large-table-")))
        self._groups = [] if self._limit_shares is None else self.enter_context(memory_groups(SERVERS))
        self._steps_file = self.enter_context((self._folder / STEPS_FILE).open("w+", encoding="utf-8"))
        self._unread = ""
        for number in reversed(range(SERVERS)):
            self.start_server(number)
            self.wait_until((self._folder / f"address{number}").exists)
        self._empty_bytes = _private_bytes(self._processes["server0"].pid)
        for group in self._groups:
            assert self._limit_shares is not None
            set_limit(group, int(self._limit_shares * self.load.share_bytes) + self._empty_bytes)
        is_closing = threading.Event()
        sampler = threading.Thread(target=self._sample, args=(is_closing,))
        sampler.start()
        self.callback(sampler.join)
        self.callback(is_closing.set)

    def start(self, name: str, module: str, *words: str) -> Process:
        """Run a module with the checkout's `paramserver`."""
        environment = {key: value for key, value in os.environ.items() if not key.startswith(("XDG_", "PARAMSERVER_"))}
        environment |= {
            "PYTHONPATH": f"{self._tree.absolute() / 'src'}:{ROOT}",
            "HOME": str(self._folder),
            "TMPDIR": str(self._folder),
            "OMP_NUM_THREADS": "1",
            "PARAMSERVER_KEY_FILE": str(self._folder / "key"),
            "PARAMSERVER_SERVER": ",".join(self.addresses),
        }
        command = [sys.executable, "-m", module, *words]
        with (self._folder / f"{name}.out").open("wb") as output, (self._folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(command, cwd=self._folder, env=environment, stdout=output, stderr=log)
        self.callback(process.wait)
        self.callback(process.kill)
        self._processes[name] = process
        return process

    def start_server(self, number: int) -> None:
        """Start a server, or restart it. Number 0 is the coordinator."""
        words = ["--listen", self.addresses[number], "--partition", f"{number}/{SERVERS}"]
        words += ["--state", f"state/server-{number}", "--address-file", f"address{number}"]
        if number == 0:
            words += ["--peers", ",".join(self.addresses[1:])]
        server = self.start(f"server{number}", "paramserver.server", *words)
        # If the machine runs out of memory, the system should kill a server, not some other program.
        Path(f"/proc/{server.pid}/oom_score_adj").write_text("1000", encoding="utf-8")
        if self._groups:
            join_group(self._groups[number], server.pid)

    def start_client(self, action: str, *numbers: int) -> Process:
        """Start an action of `clients` in a process of the same name."""
        return self.start(action, f"{__package__}.clients", action, json.dumps(self.load), *map(str, numbers))

    def run_client(self, action: str, *numbers: int) -> Reply:
        """Run an action of `clients` to its end."""
        client = self.start_client(action, *numbers)
        self.wait_until(lambda: client.poll() == 0)
        return Reply(**json.loads((self._folder / f"{action}.out").read_bytes()))

    def kill(self, name: str) -> None:
        """Send a process SIGKILL, and wait for its end."""
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def kill_all(self) -> None:
        """Kill all processes. The servers go first, so that they cannot react."""
        for name in sorted(self._processes, key=lambda name: not name.startswith("server")):
            self.kill(name)

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait until a condition holds. Raise `PhaseFailed` if a process fails first, or it takes too long."""
        allowed_s = 60 + DEADLINE_S_PER_GB * self.load.table_mb / 1000
        deadline = time.monotonic() + allowed_s
        while not condition():
            for name, process in self._processes.items():
                if process.poll():
                    raise PhaseFailed(f"{name} has ended with status {process.returncode}: {self._log_end(name)}")
            if time.monotonic() > deadline:
                raise PhaseFailed(f"not finished after {allowed_s:.0f} s: {self._log_end('server0')}")
            time.sleep(POLL_INTERVAL_S)

    def _log_end(self, name: str) -> str:
        return (self._folder / f"{name}.log").read_text(encoding="utf-8").strip().rpartition("\n")[2]

    def steps(self) -> list[Step]:
        """Return the steps that have begun, including repeated ones."""
        *lines, self._unread = (self._unread + self._steps_file.read()).split("\n")
        self._steps += [Step(int(number), float(began)) for number, began in map(str.split, lines)]
        return self._steps

    def wait_for_step(self, number: int) -> float:
        """Wait until the step with this number has begun, and return when it did."""
        self.wait_until(lambda: self.steps() and self._steps[-1].number >= number)
        return next(step.began for step in self._steps if step.number >= number)

    def unfinished_snapshot_bytes(self, number: int) -> int:
        """Return how much of its next snapshot a server has written."""
        with suppress(FileNotFoundError):
            return (self._folder / f"state/server-{number}/snapshot.partial").stat().st_size
        return 0

    def disk_read_bytes(self) -> int:
        """Return how much the running servers have read from the disk, rather than from its cache."""
        total = 0
        for number in range(SERVERS):
            with suppress(OSError):
                text = Path(f"/proc/{self._processes[f'server{number}'].pid}/io").read_bytes()
                total += int(text.partition(b"read_bytes:")[2].split()[0])
        return total

    def peak_shares(self, number: int, began: float, ended: float) -> float:
        """Return a server's peak memory between two times, less that of an empty server."""
        sizes = [size for at, server, size in self._samples if server == number and began <= at <= ended]
        return (max(sizes, default=self._empty_bytes) - self._empty_bytes) / self.load.share_bytes

    def _sample(self, is_closing: threading.Event) -> None:
        while not is_closing.wait(SAMPLE_INTERVAL_S):
            for number in range(SERVERS):
                with suppress(KeyError, OSError):
                    size = _private_bytes(self._processes[f"server{number}"].pid)
                    self._samples.append((time.monotonic(), number, size))


def _private_bytes(pid: int) -> int:
    """Return the memory of a process that the system cannot drop. Unlike in `usage`, shared memory counts."""
    lines = Path(f"/proc/{pid}/status").read_bytes().splitlines()
    return 1024 * sum(int(line.split()[1]) for line in lines if line.startswith((b"RssAnon", b"RssShmem")))


def _free_addresses() -> list[str]:
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(SERVERS)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
