"""Draws the setup and the faults of a run from its seed."""

from __future__ import annotations

import random
from typing import NamedTuple

RANKS = 2
STALENESS = 2

#: The name and the steps of each job that the ranks train. Job b replaces a, and then a is extended.
JOBS = ("a", 10), ("b", 6), ("a", 20)
MAX_STEPS = 20

#: These faults begin while a server is down, and may keep it from starting.
FILE_FAULTS = "damaged snapshot", "hidden snapshot", "unreadable snapshot", "damaged server.json"
#: These faults may make a server refuse a request.
RESOURCE_FAULTS = "full disk", "no descriptors"
NETWORK_FAULTS = "cut", "power off"
PROCESS_FAULTS = "kill", "kill during a save", "kill all servers", "terminate", "pause"
FAULTS = *PROCESS_FAULTS, *NETWORK_FAULTS, *RESOURCE_FAULTS, *FILE_FAULTS

#: Long enough for the other processes to give up on a connection.
LONG_S = 25.0


class Gate(NamedTuple):
    """A place in the program at which a rank stops until its faults begin."""

    #: "connect", "step" or "last read". No rank stops at "end", which is reached when all ranks have exited.
    point: str
    rank: int = 0
    #: An index into `JOBS`.
    job: int = 0
    step: int = 0


class Incident(NamedTuple):
    """Faults that begin one after another, and are repaired together."""

    gate: Gate
    #: The kind of each fault, and the name of its process.
    faults: list[tuple[str, str]]
    #: The time after each fault.
    duration_s: float
    #: The first fault begins this long after the rank has left the gate. None: before it leaves.
    delay_s: float | None = None


class Scenario(NamedTuple):
    """Everything that the seed decides. The timing of the processes still differs from run to run."""

    mode: str
    servers: int
    #: "local": one machine. "mixed": each rank shares a machine with a server. "apart": a machine for each process.
    placement: str
    durability: str
    momentum: float
    has_table: bool
    repeat: bool
    #: The number of further values on each server. Above 16 MiB, a server copies its snapshots in a thread.
    padding: int
    incidents: list[Incident]
    #: Whether there is a second table, with more than 16 MiB on each server. Its old rows are then saved on disk.
    has_large_table: bool = False


def draw(seed: int, has_namespaces: bool, has_large_table: bool = False) -> Scenario:
    """Return the scenario of a seed."""
    rng = random.Random(seed)
    mode = rng.choice(["sync", "sync", "async", "ssp"])
    servers = rng.choice([1, 2, 2, 3])
    placement = rng.choice(["local", "local", "mixed", "mixed", "apart"])
    if not has_namespaces:
        placement = "local"
    durability = "log" if mode != "sync" and rng.random() < 0.3 else "snapshot"
    if has_large_table:
        # Tables do not support the log.
        durability = "snapshot"
    is_large = servers < 3 and durability != "log" and rng.random() < 0.06
    scenario = Scenario(
        mode=mode,
        servers=servers,
        placement=placement,
        durability=durability,
        momentum=rng.choice([0.0, 0.9]),
        has_table=durability != "log" and (rng.random() < 0.6 or has_large_table),
        repeat=rng.random() < 0.7,
        padding=2_200_000 if is_large else 1000,
        incidents=[],
        has_large_table=has_large_table,
    )
    points = ["connect", "step", "step", "step", "last read", "end"]
    incidents = [_draw_incident(rng, scenario, _draw_gate(rng, point)) for point in points]
    if servers > 1:
        follower = f"server{rng.randrange(1, servers)}"
        if rng.random() < 0.4:
            # The coordinator gets the first θ of two processes, because the first dies before the follower answers.
            gate = Gate("connect", rank=0, job=rng.randrange(2))
            incidents[0] = Incident(gate, [("pause", follower), ("kill", "rank0")], duration_s=2.0)
        if rng.random() < 0.25:
            # The coordinator gives up on the follower while it reads the result for a rank.
            kind = "pause" if placement == "local" else rng.choice(["pause", "cut"])
            incidents[4] = Incident(Gate("last read", rng.randrange(RANKS), job=2), [(kind, follower)], LONG_S)
    return scenario._replace(incidents=incidents)


def _draw_gate(rng: random.Random, point: str) -> Gate:
    job = rng.randrange(len(JOBS))
    first_step = JOBS[0][1] if job == 2 else 0
    step = rng.randrange(first_step, JOBS[job][1]) if point == "step" else 0
    return Gate(point, rng.randrange(RANKS), job, step)


def _draw_incident(rng: random.Random, scenario: Scenario, gate: Gate) -> Incident:
    servers = [f"server{number}" for number in range(scenario.servers)]
    ranks = [f"rank{rank}" for rank in range(RANKS)]
    # Damage could undo the end of a job that one rank has already left, so it avoids the other points.
    if gate.point == "end" or (gate.point == "step" and rng.random() < 0.2):
        return Incident(gate, [(rng.choice(FILE_FAULTS), rng.choice(servers))], duration_s=0.0)
    kinds = ["kill", *PROCESS_FAULTS, *RESOURCE_FAULTS]
    if scenario.placement != "local":
        kinds += NETWORK_FAULTS
    faults = []
    for kind in rng.sample(kinds, rng.choice([1, 1, 2])):
        may_hit_ranks = kind in ("kill", "pause", *NETWORK_FAULTS)
        faults.append((kind, rng.choice(servers + ranks if may_hit_ranks else servers)))
    if gate.point == "connect" and scenario.momentum:
        # A server may import numba now. If it runs out of descriptors meanwhile, it fails jobs until it is restarted.
        faults = [("kill" if kind == "no descriptors" else kind, target) for kind, target in faults]
    # The limits also apply to shared memory, so a server could not restore a job under them.
    faults = [fault for fault in faults if fault[0] in RESOURCE_FAULTS] or faults
    is_long = len(faults) == 1 and faults[0][0] in ("pause", "cut") and rng.random() < 0.15
    duration_s = LONG_S if is_long else rng.uniform(0.1, 2.0)
    delay_s = rng.choice([None, rng.uniform(0.0, 0.1)])
    # A server has nothing to save while the job waits for a stopped rank.
    return Incident(gate, faults, duration_s, 0.0 if faults[0][0] == "kill during a save" else delay_s)
