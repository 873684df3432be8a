"""Keeps the commands of a workload running as a person would, and follows what the training reports."""

from __future__ import annotations

import shutil
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.machines import Machine
from paramserver.wire.security.keys import KEY_VARIABLE, RUN_VARIABLE, new_key
from tests.chaos.nemesis.workloads import STEP_S, Command, Workload

_MOST_FAILURES = 3


class Stuck(Exception):
    """Something did not happen within its bound."""


class Event(NamedTuple):
    """A call of `probe.tell`."""

    at: float
    machine: int
    kind: str
    words: list[str]


class Operator:
    """Runs a workload in the home folders of the machines. Logs go to `folder`.

    `bound_s` is the longest time that anything may take.
    """

    def __init__(self, workload: Workload, machines: Sequence[Machine], folder: Path, bound_s: float) -> None:
        self._workload, self._machines, self._folder, self.bound_s = workload, machines, folder, bound_s
        self.commands = workload.commands(machines)
        self.events: list[Event] = []
        #: The kinds of all events so far.
        self.seen: set[str] = set()
        #: The times at which a step was reached for the first time.
        self.advances = [0.0] * 3
        #: The times at which each machine has finished a step.
        self.computed_at = [[0.0] for _ in machines]
        #: The machines without power.
        self.down: set[int] = set()
        #: What a user would notice, although it is no failure.
        self.notes: list[str] = []
        self._began, self._highest_step, self._read_bytes = time.time(), -1, 0
        self._env = {RUN_VARIABLE if workload.is_program else KEY_VARIABLE: new_key(), "OMP_NUM_THREADS": "1"}
        (folder / "events").touch()

    def say(self, text: str) -> None:
        """Print a line with the time since the start."""
        print(f"{time.time() - self._began:6.1f}  {text}", flush=True)

    def set_pace(self, machines: Iterable[int], factor: float) -> None:
        """Make the steps of some machines take `factor` times as long as usual."""
        # Each worker of this workload computes two shards in turn.
        seconds = factor * STEP_S / (2 if self._workload.name == "job" else 1)
        for machine in machines:
            (self._folder / f"pace{machine}").write_text(str(seconds), encoding="utf-8")

    def wait(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Keep the commands running for some time. Return True as soon as `until` holds."""
        deadline = time.time() + seconds
        while time.time() < deadline:
            self._read_events()
            for command in self.commands:
                self._tend(command)
            if until():
                return True
            time.sleep(0.1)
        return False

    def expect(self, what: str, until: Callable[[], object]) -> None:
        """Wait for a condition, or raise `Stuck`."""
        if not self.wait(self.bound_s, until):
            raise Stuck(f"no {what} within {self.bound_s:g} s")

    def recover(self, since: float, patience_s: float) -> float | None:
        """Wait for three new steps, and until all machines compute. Return when they did; None if they do not."""

        def all_compute() -> bool:
            return all(times[-1] > since for times in self.computed_at)

        self.expect("progress", lambda: "last" in self.seen or self.advances[-3] > since)
        self.wait(patience_s, lambda: "last" in self.seen or all_compute())
        return max(next(at for at in times if at > since) for times in self.computed_at) if all_compute() else None

    def power_off(self, number: int) -> None:
        """Switch a machine off. Its commands are repeated after `power_on`."""
        self.down.add(number)
        self._machines[number].power_off()
        for command in self.commands:
            if command.machine == number:
                self._tend(command)

    def power_on(self, number: int, has_new_disk: bool) -> None:
        """Switch a machine on."""
        machine = self._machines[number]
        if has_new_disk:
            for path in (each for name in ("data/*", "tmp/*", "result.txt") for each in [*machine.home.glob(name)]):
                (shutil.rmtree if path.is_dir() else Path.unlink)(path)
            for command in self.commands:
                command.is_done &= command.machine != number
        machine.power_on()
        self.down.remove(number)

    def _read_events(self) -> None:
        with (self._folder / "events").open("rb") as file:
            file.seek(self._read_bytes)
            lines = [line for line in file if line.endswith(b"\n")]
        self._read_bytes += sum(map(len, lines))
        for at, machine, kind, *words in (line.decode().split() for line in lines):
            self.events.append(event := Event(float(at), int(machine), kind, words))
            self.seen.add(kind)
            if kind == "step":
                self.computed_at[event.machine].append(event.at)
                if int(words[0]) > self._highest_step:
                    self._highest_step = int(words[0])
                    self.advances.append(event.at)

    def _tend(self, command: Command) -> None:
        log, is_down = self._folder / f"{command.name}.log", command.machine in self.down
        if command.process is not None and (status := command.process.poll()) is not None:
            command.process, command.is_done = None, status == 0 and not command.is_service
            if not command.is_done and status != 128 + signal.SIGKILL and not is_down:
                last = log.read_text(encoding="utf-8").strip().splitlines()[-1]
                self.notes.append(f"{command.name} exited with {status}: {last[:300]}")
                self.say(self.notes[-1])
                command.failures, command.start_at = command.failures + 1, time.time() + 3
                if command.failures > _MOST_FAILURES:
                    raise Stuck(f"{command.name} fails again and again")
        # Nobody adds a machine to a run that has ended.
        has_ended = command.is_done or (self._workload.is_program and self.commands[0].is_done)
        if command.process is not None or has_ended or is_down or time.time() < command.start_at:
            return
        machine = self._machines[command.machine]
        env = self._env | command.variables | {"TMPDIR": str(machine.home / "tmp"), "NEMESIS_TRIAL": str(self._folder)}
        with log.open("a", encoding="utf-8") as file:
            print(f"--- started at {time.time() - self._began:.1f}", file=file, flush=True)
            # Without the shell, `nsenter` would stop itself when the command is frozen.
            words = ["sh", "-c", 'paramserver "$@"; exit $?', "sh", *command.words]
            command.process = machine.start(words, env, machine.home, stdout=file, stderr=file, start_new_session=True)
