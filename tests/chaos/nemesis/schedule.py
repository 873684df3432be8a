"""The notation of faults, and the schedules that follow from a seed."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import NamedTuple

from tests.chaos.nemesis.workloads import MACHINES, STEP_S

#: The moments at the end of a training at which a fault can begin.
POINTS = ("last", "validation", "save")

_KINDS = ("kill", "freeze", "off", "wipe", "cut", "deaf", "mute", "hole", "loss", "slow", "full", "flip", "truncate")


class Fault(NamedTuple):
    """`KIND:TARGET[:SECONDS]`."""

    kind: str
    target: str
    seconds: float


def parse(entry: str) -> tuple[list[Fault], str]:
    """Return the faults of an entry such as `cut:1:20+kill:server0@last`, and the moment after `@`."""
    text, _, moment = entry.partition("@")
    parts = ([*part.split(":"), "0"] for part in text.split("+"))
    faults = [Fault(kind, target, float(seconds)) for kind, target, seconds, *_ in parts]
    if moment not in ("", "recovery", *POINTS) or any(fault.kind not in (*_KINDS, "fulltmp") for fault in faults):
        raise ValueError(f"{entry!r} is not a fault; see --help")
    return faults, moment


def steps_for(schedule: Sequence[str]) -> int:
    """Return a length at which the training outlasts the schedule."""
    during = [faults for faults, moment in map(parse, schedule) if moment not in POINTS]
    seconds = 30 + sum(12 + max(fault.seconds for fault in faults) for faults in during)
    return 100 * math.ceil(seconds / STEP_S / 100)


def random_schedule(workload: str, seed: int, count: int, longest_s: int) -> list[str]:
    """Return about `count` entries. Every kind comes once before any is repeated.

    The last entry hits the end of the training. Any three consecutive seeds cover all `POINTS`.
    """
    rng = random.Random(seed)
    roles = {"job": ["worker", "job"], "servers": ["worker", "job", "server", "child"], "loop": ["launch", "rank"]}
    named = [f"{role}{machine}" for role in roles[workload] for machine in MACHINES]
    named += ["server0", "rank0" if workload == "loop" else "client2"]

    def draw(kind: str) -> str:
        machine, seconds = rng.choice(MACHINES), rng.randint(5, longest_s)
        match kind:
            case "two":
                return "+".join(map(draw, rng.sample(["kill", "freeze", "off", "cut", "hole", "full"], 2)))
            case "flip" | "truncate":
                machine = machine if workload == "servers" else 0
                return f"{kind}:{machine}+kill:server{machine}"
            case "kill":
                return f"kill:{rng.choice(named)}"
            case "freeze":
                return f"freeze:{rng.choice([*named, *MACHINES])}:{seconds}"
            case "wipe" if workload == "servers":
                # Machine 2 has the client's copy.
                return f"wipe:{rng.choice([0, 1])}:5"
            case "wipe" if workload == "loop":
                # Machine 0 has the only saved state.
                return f"wipe:{rng.choice([1, 2])}:5"
            case "off" | "wipe":
                return f"{kind}:{machine}:5"
        return f"{kind}:{machine}:{seconds}"

    kinds, schedule = [*_KINDS, "two", "again"], []
    for kind in [each for _ in range(count) for each in rng.sample(kinds, len(kinds))][: count - 1]:
        if kind == "again":
            schedule += [draw(rng.choice(["kill", "off"])), draw(rng.choice(["kill", "off", "cut"])) + "@recovery"]
        else:
            schedule.append(draw(kind))
    return [*schedule, f"{draw(rng.choice(['kill', 'off', 'cut']))}@{POINTS[seed % len(POINTS)]}"]
