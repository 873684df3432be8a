"""One training on three machines, the faults in it, and the checks of its result."""

from __future__ import annotations

import random
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path

from benchmarks.machines import Network, Running
from tests.chaos.nemesis import damage
from tests.chaos.nemesis.operator import Operator, Stuck
from tests.chaos.nemesis.schedule import POINTS, Fault, parse
from tests.chaos.nemesis.workloads import MACHINES, STEP_S, Workload

#: How long the training stays at each of the `POINTS` if a fault waits there. A long validation looks like a hang.
_POINT_S = {"last": 2, "validation": 30, "save": 2}

#: How long processes may take to end after the training.
_END_S = 30


class Trial:
    """Trains a workload in a network without machines. This process needs its own mount namespace."""

    def __init__(self, network: Network, workload: Workload, seed: int, bound_s: float) -> None:
        self._folder, self._workload, self._rng = network.folder, workload, random.Random(seed)
        for number in MACHINES:
            home = self._folder / f"home-machine{number}"
            workload.install(home)
            for name in ("data", "tmp"):
                damage.mount_disk(home / name)
        self._machines = [network.add() for _ in MACHINES]
        self._operator = Operator(workload, self._machines, self._folder, bound_s)

    def run(self, schedule: Sequence[str]) -> bool:
        """Train with the faults of a schedule, print a verdict, and return whether all checks have passed."""
        problems: list[str] = []
        try:
            self._train(schedule)
            problems += self._check_results()
            self._check_that_all_end()
        except Stuck as error:
            problems.append(str(error))
            self._save_stacks()
        for machine in self._machines:
            machine.kill()
            # The disks end with this process.
            shutil.copytree(machine.home / "data", machine.home / "kept", ignore=shutil.ignore_patterns("filler"))
        self._operator.say("; ".join(["FAIL" if problems else "PASS", *problems, *self._operator.notes]))
        return not problems

    def _train(self, schedule: Sequence[str]) -> None:
        operator = self._operator
        for point in {parse(entry)[1] for entry in schedule}.intersection(POINTS):
            (self._folder / point).write_text(str(_POINT_S[point]), encoding="utf-8")
        # Few steps are used up while the machines start.
        operator.set_pace(MACHINES, 3)
        operator.recover(0, operator.bound_s)
        operator.set_pace(MACHINES, 1)
        operator.commands[-1].start_at = 0.0
        operator.say("the training has begun")
        operator.wait(self._workload.save_every_s + 2)
        for entry, following in pairwise([*schedule, ""]):
            self._disturb(entry, following.endswith("@recovery"))
        self._hurry_to("last")
        for command in operator.commands[: 1 if self._workload.is_program else None]:
            operator.expect(f"end of {command.name}", lambda each=command: each.is_service or each.is_done)

    def _hurry_to(self, point: str) -> None:
        operator = self._operator
        operator.set_pace(MACHINES, 0)
        while point not in operator.seen:
            goal = len(operator.advances) + 20
            operator.expect(f"progress to {point}", lambda at=goal: point in operator.seen or operator.advances[at:])

    def _disturb(self, entry: str, is_followed: bool) -> None:
        """Inject the faults of an entry, repair them, and print what they have cost."""
        operator, (faults, moment) = self._operator, parse(entry)
        if moment in POINTS:
            self._hurry_to(moment)
        elif "last" in operator.seen:
            operator.notes.append(f"{entry} was left out, because the training had ended")
            return
        elif moment:
            operator.wait(self._rng.uniform(0, 3))
        operator.say(entry)
        began = time.time()
        repairs = [(began + fault.seconds, repair) for fault in faults for repair in self._inject(fault)]
        for at, repair in sorted(repairs, key=lambda each: each[0]):
            operator.wait(at - time.time())
            repair()
        if is_followed or moment in POINTS:
            return
        repaired = time.time()
        rejoined = operator.recover(repaired, operator.bound_s if self._workload.is_program else 30)
        operator.wait(2)
        gaps = [(start + STEP_S, end) for start, end in pairwise(operator.advances) if end - start > STEP_S + 0.8]
        stall, late = (sum(max(end - max(start, since), 0) for start, end in gaps) for since in (began, repaired))
        rejoin = "none" if rejoined is None else f"{rejoined - repaired:.1f} s"
        operator.say(f"  stall {stall:.1f} s, late {late:.1f} s, rejoin {rejoin}")

    def _victims(self, target: str) -> tuple[list[int], list[Running]]:
        """Return the machines and the processes that a target names."""
        role, numbers = ("", [*MACHINES]) if target == "all" else (target[:-1], [int(target[-1])])
        found = [each for number in numbers for each in damage.processes(self._machines[number], role)]
        return numbers, self._rng.sample(found, min(1, len(found))) if role else found

    def _inject(self, fault: Fault) -> list[damage.Repair]:
        operator = self._operator
        if fault.kind in ("kill", "freeze") and not operator.wait(5, lambda: self._victims(fault.target)[1]):
            # Processes may be gone after their last step.
            if "last" not in operator.seen:
                raise Stuck(f"there is no process {fault.target} to {fault.kind}")
            operator.notes.append(f"{fault.target} had ended before the {fault.kind}")
        numbers, victims = self._victims(fault.target)
        machine = self._machines[numbers[0]]
        match fault.kind:
            case "kill" | "freeze":
                for command in operator.commands:
                    if fault.kind == "kill" and command.name == fault.target:
                        command.start_at = time.time() + fault.seconds
                damage.send(victims, signal.SIGKILL if fault.kind == "kill" else signal.SIGSTOP)
                return [partial(damage.send, victims, signal.SIGCONT)]
            case "off" | "wipe":
                numbers = [number for number in numbers if number not in operator.down]
                for number in numbers:
                    operator.power_off(number)
                return [partial(operator.power_on, number, fault.kind == "wipe") for number in numbers]
            case "slow":
                operator.set_pace(numbers, 8)
                return [partial(operator.set_pace, numbers, 1)]
            case "full":
                return [damage.fill(machine.home / "data")]
            case "fulltmp":
                return [damage.fill(machine.home / name) for name in ("data", "tmp")]
            case "flip" | "truncate":
                operator.say("  " + damage.damage_state(fault.kind, machine.home / "data", self._rng))
                return []
        return damage.disturb_link(fault.kind, machine, [each for each in self._machines if each is not machine])

    def _check_results(self) -> list[str]:
        workload, events, notes = self._workload, self._operator.events, self._operator.notes
        saved = workload.results([machine.home for machine in self._machines])
        reported = {event.words[0] for event in events if event.kind == "result"}
        problems = [f"no result of {job!r} was saved" for job, results in saved.items() if not results]
        for job, right in workload.undisturbed(self._folder.parent).items():
            if wrong := (saved[job] | reported) - right:
                problems.append(f"{job!r} ended with {wrong}, and undisturbed with {right}")
        if workload.is_program and (count := sum(event.kind == "save" for event in events)) > 1:
            notes.append(f"{count} processes began to save the result")
        return problems

    def _check_that_all_end(self) -> None:
        def left() -> list[str]:
            return [f"{each.name}: {one.command}" for each in self._machines for one in damage.processes(each)]

        for command in self._operator.commands:
            if command.is_service:
                damage.send(damage.processes(self._machines[command.machine], command.name[:-1]), signal.SIGTERM)
        deadline = time.time() + _END_S
        while left() and time.time() < deadline:
            time.sleep(1)
        if remaining := left():
            raise Stuck(f"{_END_S} s after the end, processes are left: {remaining}")

    def _save_stacks(self) -> None:
        with Path(self._folder, "stacks").open("a", encoding="utf-8") as file:
            for machine in self._machines if shutil.which("py-spy") else []:
                for process in damage.processes(machine):
                    print(f"=== {machine.name}", file=file, flush=True)
                    command = ["py-spy", "dump", "--nonblocking", "-p", str(process.pid)]
                    subprocess.run(command, stdout=file, stderr=file, check=False)
