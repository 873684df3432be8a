"""Child processes whose output their parent reads: a job process, or a rank of a launched program."""

from __future__ import annotations

import os
import selectors
import subprocess
from abc import abstractmethod
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from paramserver.system.processes import kill_process_group
from paramserver.system.supervisor import Supervised
from paramserver.v1 import paramserver_pb2 as pb

STDOUT = pb.Output.STREAM_STDOUT
STDERR = pb.Output.STREAM_STDERR
NOTICE = pb.Output.STREAM_NOTICE

#: A read of this size empties a pipe. The size also limits the length of a line.
_READ_BYTES = 1 << 20


def read_pipes(pipes: selectors.BaseSelector, wait_s: float) -> None:
    """Wait up to `wait_s` for output, and pass it to `on_output` of the process that has written it."""
    for key, _ in sorted(pipes.select(wait_s), key=lambda ready: ready[0].data[1]):
        process, stream = key.data
        if data := os.read(key.fd, _READ_BYTES):
            process.on_output(stream, data)
        else:
            pipes.unregister(key.fileobj)


class PipedProcess(Supervised):
    """A supervised process, and the processes that it starts. Its stderr is passed on in whole lines."""

    def __init__(self, name: str, pipes: selectors.BaseSelector) -> None:
        self._pipes = pipes
        super().__init__(name)

    def start_again(self) -> None:
        """Start a new process. The last one must have been collected."""
        self._partial_line = b""
        super().start_again()
        self._is_collected = False
        for stream, pipe in ((STDOUT, self.process.stdout), (STDERR, self.process.stderr)):
            assert pipe is not None
            self._pipes.register(pipe, selectors.EVENT_READ, (self, stream))

    @staticmethod
    def _popen_options(environment: Mapping[str, str], folder: Path | None = None) -> dict[str, Any]:
        pipe = subprocess.PIPE
        return {"stdin": subprocess.DEVNULL, "stdout": pipe, "stderr": pipe, "env": environment, "cwd": folder}

    @property
    def alive(self) -> bool:
        """Whether the process has not been collected yet."""
        return not self._is_collected

    def collect(self) -> int | None:
        """Return the exit status; None while the process runs. After its end, kill its group and read the rest."""
        if not self._is_collected and self.process.poll() is not None:
            self._is_collected = True
            # Kill leftover children, such as DataLoader workers, which would keep the server connection open.
            kill_process_group(self.process)
            read_pipes(self._pipes, 0)
            self._on_stderr_lines([self._partial_line] if self._partial_line else [])
            for key in [key for key in self._pipes.get_map().values() if key.data[0] is self]:
                self._pipes.unregister(key.fileobj)
            # Closes the pipes.
            with self.process:
                pass
        return self.process.returncode

    def on_output(self, stream: int, data: bytes) -> None:
        """Handle output that the process has written."""
        if stream == STDOUT:
            self._on_stdout(data)
            return
        lines = (self._partial_line + data).splitlines(keepends=True)
        is_whole = lines[-1].endswith((b"\n", b"\r")) or len(lines[-1]) >= _READ_BYTES
        self._partial_line = b"" if is_whole else lines.pop()
        self._on_stderr_lines(lines)

    @abstractmethod
    def _on_stdout(self, data: bytes) -> None: ...

    @abstractmethod
    def _on_stderr_lines(self, lines: list[bytes]) -> None: ...
