"""Runs the processes of a program that belong to one rank of the launcher.

Launcher rank r, such as a host or an `srun` task, runs `processes` ranks of the program, starting at r × `processes`.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from paramserver.launch.local.processes import stop_processes
from paramserver.launch.ranks.command import Command
from paramserver.launch.ranks.process_environment import computing_environment
from paramserver.launch.ranks.roles import Exit
from paramserver.system.processes import RUN_VARIABLE, pipe_selector, start_command
from paramserver.system.supervisor import Supervisor
from paramserver.wire.child_process import JOB_NAME_VARIABLE, PROGRAM_VARIABLE, RANK_VARIABLE, WORKERS_VARIABLE
from paramserver.wire.logs import NOTICE_PREFIX
from paramserver.wire.transport.address import SERVER_VARIABLE
from paramserver.worker.supervision.pipes import NOTICE, STDERR, STDOUT, PipedProcess, read_pipes

#: Gets a rank of the program, one of `STDOUT`, `STDERR` and `NOTICE`, and whole lines.
Show = Callable[[int, int, bytes], None]


def show_output(logs: Path, rank: int, stream: int, lines: bytes) -> None:
    """Print the lines of a rank, and append them to its log. Those on stderr begin with the rank."""
    prefixes: dict[int, str] = {STDOUT: "", STDERR: f"[rank {rank}] ", NOTICE: NOTICE_PREFIX}
    prefix = prefixes[stream].encode()
    file = sys.stdout if stream == STDOUT else sys.stderr
    # Ignore write errors, so that training continues on a full disk, or if the pipe is closed as with `| head`.
    with suppress(OSError, ValueError):
        file.buffer.write(b"".join(prefix + line for line in lines.splitlines(keepends=True)))
        file.flush()
    with suppress(OSError), (logs / f"rank-{rank}.log").open("ab") as log:
        log.write(lines)


class RankProcess(PipedProcess):
    """The process of one rank of a program, across all its restarts."""

    def __init__(self, owner: ProgramProcesses, rank: int, environment: dict[str, str]) -> None:
        self._owner = owner
        self.rank = rank
        self._environment = environment
        super().__init__(f"rank {rank}", owner.pipes)

    def _start(self) -> subprocess.Popen[bytes]:
        self._partial_output = self._last_error = b""
        options = self._popen_options(self._environment, self._owner.working_folder)
        return start_command(self._owner.command_line, **options)

    def collect(self) -> int | None:
        """See `PipedProcess.collect`. Also show a final line that has no newline."""
        status = super().collect()
        if status is not None and self._partial_output:
            self._on_stdout(b"\n")
        return status

    def exit_report(self) -> str:
        """Return how the process ended, and the last line of its error."""
        error = self._last_error.decode(errors="replace").strip()
        return f"{self.exit_reason()}: {error:.1000}" if error and self.process.returncode > 0 else self.exit_reason()

    def _on_stdout(self, data: bytes) -> None:
        # Pass on only whole lines, because `print` writes in several pieces, which would mix with those of others.
        data = self._partial_output + data
        end = max(data.rfind(b"\n"), data.rfind(b"\r")) + 1
        self._partial_output = data[end:]
        if end:
            self._owner.show(self.rank, STDOUT, data[:end])

    def _on_stderr_lines(self, lines: list[bytes]) -> None:
        if lines:
            self._last_error = lines[-1]
            text = b"".join(lines)
            self._owner.show(self.rank, STDERR, text if text.endswith((b"\n", b"\r")) else text + b"\n")


class ProgramProcesses:
    """The processes of a program on one rank of the launcher. Call `check` often, and `stop` at the end.

    A process that is killed is restarted. One that exits by itself is not, whatever its status.

    Args:
        rank: the rank of the launcher.
        copy: a folder with a copy of the project, if the program does not run in the user's own.
    """

    def __init__(self, command: Command, rank: int, restarts: int, show: Show, copy: Path | None = None) -> None:
        self.command = command
        self._ranks = range(rank * command.processes, (rank + 1) * command.processes)
        self._restarts = restarts
        self._show = show
        target = ("-m", command.module) if command.module else ("--", str((copy or command.folder) / command.file))
        self.command_line = [sys.executable, *target, *command.arguments]
        self.working_folder = copy
        self.pipes = pipe_selector()
        self._children: dict[RankProcess, Supervisor] = {}
        #: How the processes have ended, by rank. Those that `stop` has ended are left out.
        self.exits: dict[int, Exit] = {}

    def start(self, servers: str, key: str) -> None:
        """Start the processes, which connect to these servers with the key of the run."""
        variables = {PROGRAM_VARIABLE: "1", SERVER_VARIABLE: servers, RUN_VARIABLE: key}
        variables |= {JOB_NAME_VARIABLE: self.command.job_name, WORKERS_VARIABLE: str(self.command.workers)}
        for number, rank in enumerate(self._ranks):
            variables[RANK_VARIABLE] = str(rank)
            environment = computing_environment(variables, self.command.threads, number, len(self._ranks))
            supervisor = Supervisor(restarts=self._restarts, report=partial(self._notify, rank))
            self._children[RankProcess(self, rank, environment)] = supervisor

    def check(self) -> None:
        """Pass on the output, restart killed processes, and record exits. After a failure, end the others."""
        read_pipes(self.pipes, 0)
        for child, supervisor in self._children.items():
            if child.rank in self.exits or (status := child.collect()) is None:
                continue
            if status >= 0:
                self.exits[child.rank] = Exit(status=status, report=child.exit_report())
            elif not supervisor.keep_running(child):
                report = f"{child.exit_report()}, and has had all its {self._restarts} restarts"
                self.exits[child.rank] = Exit(status=128 - status, report=report)
        if any(each.status for each in self.exits.values()):
            self.stop()

    def stop(self) -> None:
        """End the processes. Hide their further output, which would only report the shutdown."""
        children = [*self._children]
        self._children = {}
        stop_processes(children)
        for child in children:
            child.collect()

    def show(self, rank: int, stream: int, lines: bytes) -> None:
        """Pass on the output of a process."""
        if self._children:
            self._show(rank, stream, lines)

    def _notify(self, rank: int, text: str) -> None:
        self._show(rank, NOTICE, f"{text}\n".encode())
