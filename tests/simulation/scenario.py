"""Derives a scenario from a seed: the jobs, the speeds, and the faults with their times."""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random
from typing import NamedTuple

from paramserver.wire.job.length import total_steps
from paramserver.wire.job.program import program_job, settings_of
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import Table
from tests.simulation.ledger import Shape

MODES = ("sync", "sync", "sync", "backup_workers", "ssp", "async", "async")

#: With `log`, every acknowledged gradient raises `Oracle.promised_version`.
DURABILITIES = ("snapshot",) * 5 + ("log",) * 3 + ("none",)

#: The possible numbers of servers.
PARTITIONS = (1, 1, 1, 1, 1, 1, 2, 3)
#: The possible numbers of servers if gradients are logged.
LOGGED_PARTITIONS = PARTITIONS

FAULTS = (
    *("kill server",) * 4,
    *("kill server while it writes",) * 3,
    *("cut power",) * 3,
    *("cut power while it writes",) * 3,
    "end server",
    "stop server",
    *("kill worker",) * 4,
    *("stop worker",) * 3,
    "slow worker",
    *("part",) * 3,
    *("reset",) * 3,
    *("join",) * 2,
    *("leave",) * 2,
    *("cut power after a promise",) * 4,
    "fail disk",
    *("rot",) * 2,
    *("checkpoint",) * 3,
    *("export",) * 2,
    *("switch",) * 4,
    "stop job",
    "sicken worker",
)


@dataclass(frozen=True)
class Focus:
    """The distribution of scenarios. It can be narrowed to those that expose one kind of bug."""

    modes: tuple[str, ...] = MODES
    durabilities: tuple[str, ...] = DURABILITIES
    faults: tuple[str, ...] = FAULTS
    #: How many faults there are.
    fault_counts: tuple[int, ...] = (0, 1, 2, 3, 5, 8, 12)
    #: The mean duration of a fault, as a fraction of the period with faults.
    lasting: float = 0.25
    #: The length of the period with faults. The jobs take about 1 without faults.
    spread: tuple[float, ...] = (0.7, 1.5, 4.0)
    workers: tuple[int, ...] = (0, 1, 1, 2, 2, 3, 5)
    shards: tuple[int, ...] = (1, 2, 3, 3, 4)
    steps: tuple[int, ...] = (1, 2, 3, 5)
    compute_s: tuple[float, ...] = (0.005, 0.05, 0.3)
    disk_s: tuple[float, ...] = (0.0002, 0.005, 0.05)
    momenta: tuple[float, ...] = (0.0, 0.5)
    snapshot_every_s: tuple[float, ...] = (0.2, 1.0, 4.0)
    #: How often single messages are lost, duplicated and reordered.
    unreliable: float = 0.12
    #: The share of messages that are duplicated in that case.
    doubled: float = 0.05
    partitions: tuple[int, ...] = PARTITIONS
    #: How often updates need a norm, which several servers must compute together. No gradient exceeds the bound.
    asks: float = 0.25
    #: How often jobs have validation data.
    validates: float = 0.3
    #: How often validation data is divided among the workers, if there are no sites.
    divides: float = 0.4
    #: How often jobs have a table.
    has_rows: float = 0.4
    #: How often a worker sends all its gradients in one message, as it does after short steps.
    together: float = 0.0
    #: The possible numbers of sites, if workers have their own data. `shards` and `workers` are then those of a site.
    sites: tuple[int, ...] = ()
    #: If not empty, the jobs are those of programs, and one of these values says whether their workers have ranks.
    ranks: tuple[bool, ...] = ()
    #: If not empty, the shards of an async job share its steps, and one of these values says whether it is weighted.
    #: Only programs, which then have `updates`, can do so without weights.
    weighted: tuple[bool, ...] = ()


#: All scenarios.
ALL = Focus()

#: Workers have several shards each, and push sums. Most faults hit workers.
SUMS = Focus(
    modes=("sync",),
    faults=(*FAULTS, *("join", "slow worker", "stop worker", "kill worker", "reset", "switch") * 6),
    fault_counts=(2, 3, 5, 8, 12),
    spread=(0.7, 1.5),
    workers=(1, 2, 2, 3),
    shards=(4, 5, 6, 8),
    steps=(2, 3, 5, 8),
    unreliable=0.25,
    doubled=0.3,
    partitions=(1, 1, 2, 3),
    asks=0.1,
    together=0.3,
)

#: Jobs are long enough for the server to measure the speed of its workers.
SPEEDS = replace(
    SUMS,
    faults=(*("slow worker",) * 4, "kill worker", "stop worker", "join", "kill server", "switch"),
    fault_counts=(2, 3, 5),
    lasting=0.1,
    workers=(2, 3),
    shards=(4, 6),
    steps=(16,),
    compute_s=(0.05, 0.3),
    snapshot_every_s=(4.0,),
    unreliable=0.0,
    partitions=(1, 1, 2),
)

#: Sites of unequal size, some with several workers.
SITES = Focus(sites=(2, 3, 3), shards=(1, 2, 3), workers=(1, 1, 2), validates=0.7)

#: Programs that pull and push. They report no failures: after an exception, a program leaves.
PROGRAMS = Focus(
    ranks=(True, True, False),
    modes=(*MODES, "ssp", "async"),
    faults=tuple("leave" if fault == "sicken worker" else fault for fault in FAULTS),
    partitions=(1, 1, 2, 3),
)

#: Weighted jobs, often on several servers.
WEIGHTED = Focus(modes=("async",), weighted=(True,), partitions=(1, 2, 2, 3))

#: Programs that end after a number of updates.
UPDATES = replace(PROGRAMS, modes=("async",), weighted=(False, True), partitions=(1, 2, 2, 3))


def focus_of(seed: int) -> Focus:
    """Return the default focus of a seed."""
    if seed % 8 == 2:
        return (WEIGHTED, UPDATES, replace(SITES, modes=("async",), weighted=(True,)), UPDATES)[seed // 8 % 4]
    return {0: PROGRAMS, 1: SUMS, 4: SUMS, 5: SPEEDS, 7: SITES}.get(seed % 8, ALL)


class Fault(NamedTuple):
    """A fault at a given time. `number` selects the affected process."""

    at: float
    kind: str
    number: int
    duration_s: float


@dataclass(frozen=True)
class Scenario:
    """Everything that a seed decides before the simulation begins."""

    jobs: tuple[Job, ...]
    workers: int
    faults: tuple[Fault, ...]
    #: The time at which all faults have ended.
    calm_at: float
    latency_s: float
    compute_s: float
    disk_s: float
    chunk_bytes: int
    unreliable: bool
    #: Whether a restarted worker keeps its name.
    keeps_names: bool
    #: The number of servers.
    partitions: int

    @property
    def describe(self) -> str:
        """Describe the scenario in one line."""
        jobs = ", ".join(
            f"{_kind_of(j)}, {j.train.mode} (backup_workers {j.train.backup_workers}, staleness {j.train.staleness}, "
            f"max_delay {j.train.max_delay}), "
            f"{j.data.sites} sites, {j.data.shards} shards, {j.train.steps} steps, {j.train.updates} updates, "
            f"{'weighted, ' * j.train.weighted}"
            f"momentum {j.optimizer.momentum}, "
            f"durability {j.server.durability}, lease {j.server.lease_s} s, snapshots every "
            f"{j.server.snapshot_every_s} s"
            for j in self.jobs
        )
        return (
            f"{jobs}; {self.partitions} servers, {self.workers} workers, "
            f"{len(self.faults)} faults until {self.calm_at:.1f} s, "
            f"latency {self.latency_s} s, computing {self.compute_s} s, disk {self.disk_s} s, "
            f"chunks of {self.chunk_bytes} bytes{', wild network' if self.unreliable else ''}"
        )


def _kind_of(job: Job) -> str:
    if job.program is None:
        return "model"
    return "program with ranks" if job.program.has_ranks else "program without ranks"


def draw(rng: Random, focus: Focus = ALL) -> Scenario:
    """Return the scenario of a seed."""
    unreliable = rng.random() < focus.unreliable
    durability = rng.choice(focus.durabilities)
    partitions = rng.choice(LOGGED_PARTITIONS if durability == "log" else focus.partitions)
    sites = rng.choice(focus.sites) if focus.sites else 0
    jobs = tuple(
        draw_job(rng, focus, sites, number, durability, partitions) for number in range(1, 2 + (rng.random() < 0.2))
    )
    workers = sum(rng.choice(focus.workers) for _ in range(sites or 1))
    if focus.ranks:
        has_ranks = rng.choice(focus.ranks)
        jobs = tuple(_as_program(job, has_ranks, rng, focus) for job in jobs)
        workers = jobs[0].data.shards if has_ranks else workers
    latency_s, compute_s = rng.choice((0.0005, 0.01, 0.1)), rng.choice(focus.compute_s)
    # Between one and a few times the duration of the jobs without faults.
    busy_s = sum(total_steps(j, ()) * (compute_s * j.data.shards / max(workers, 1) + 3 * latency_s) for j in jobs)
    calm_at = 8 * latency_s + 2 * compute_s + busy_s * rng.choice(focus.spread)
    faults = [
        Fault(
            calm_at * rng.random(),
            rng.choice(focus.faults),
            rng.randrange(1 << 16),
            calm_at * rng.expovariate(1 / focus.lasting),
        )
        for _ in range(rng.choice(focus.fault_counts))
    ]
    return Scenario(
        jobs=jobs,
        workers=workers,
        faults=tuple(sorted(faults)),
        calm_at=calm_at,
        latency_s=latency_s,
        compute_s=compute_s,
        disk_s=rng.choice(focus.disk_s),
        chunk_bytes=1 << 20 if unreliable or rng.random() < 0.6 else 256,
        unreliable=unreliable,
        keeps_names=rng.random() < 0.7,
        partitions=partitions,
    )


def _as_program(job: Job, has_ranks: bool, rng: Random, focus: Focus) -> Job:
    """Return the job of a program with the same ledger, and with those settings that a program can have."""
    shape = Shape(job)
    settings = settings_of(job) | {"seed": shape.number}
    del settings["absent_s"]
    if job.train.mode == "sync" and job.server.durability == "log":
        settings["durability"] = "snapshot"
    tables = {"rows": Table(1)} if job.task.options["rows"] else {}
    size = shape.layout.size
    if job.train.weighted:
        updates = shape.updates - rng.randrange(shape.shards)
        settings |= {"steps": None, "updates": updates, "weighted": rng.choice(focus.weighted)}
        size = Shape(
            program_job({"ledger": (1,)}, tables, shape.shards, has_ranks, settings, job.server.servers)
        ).layout.size
    return program_job({"ledger": (size,)}, tables, shape.shards, has_ranks, settings, job.server.servers)


def draw_job(rng: Random, focus: Focus, sites: int, number: int, durability: str, partitions: int) -> Job:
    """Return a job with random settings and a deterministic model."""
    mode, shards, steps = rng.choice(focus.modes), rng.choice(focus.shards), rng.choice(focus.steps)
    train: dict[str, object] = {"mode": mode, "steps": steps, "dtype": "float64", "reduce": "sum"}
    if mode == "backup_workers":
        train |= {"mode": "sync", "backup_workers": (sites or shards) - rng.randint(1, sites or shards)}
    if mode in ("ssp", "async"):
        train |= {"staleness": rng.choice((0, 1, 3)), "max_delay": rng.choice((0, 0, 1, 3))}
    is_weighted = mode == "async" and bool(focus.weighted)
    if is_weighted:
        train |= {"weighted": True, "max_delay": 0}
    refuse_norm = 1e6 * (rng.random() < focus.asks)
    train["refuse_norm"] = refuse_norm if partitions == 1 else 0.0
    clip_norm = 1e6 * (rng.random() < focus.asks and not is_weighted)
    # Not drawn from `rng`, so that existing seeds keep their scenarios.
    aside = Random(f"{number} {train} {durability}")
    validates = aside.random() < focus.validates
    held_out = {"validation": "ledger" if validates else "", "test": "ledger" if sites and validates else ""}
    # Tables allow neither.
    has_rows = aside.random() < focus.has_rows and durability != "log" and not train["refuse_norm"]
    is_divided = validates and not sites and aside.random() < focus.divides
    return Job.from_dict(
        {
            "task": {
                "use": "ledger",
                "options": {
                    "number": number,
                    "steps": steps * shards * (sites or 1) if is_weighted else steps,
                    "in_one": rng.random() < 0.3,
                    "rows": has_rows,
                    "divided": is_divided,
                },
            },
            "data": {"source": "ledger", "sites": sites, "shards": shards * (sites or 1), **held_out},
            "train": train,
            "optimizer": {
                "name": "sgd",
                "learning_rate": 1.0,
                "momentum": rng.choice(focus.momenta) if mode == "sync" else 0.0,
                "clip_norm": clip_norm,
            },
            "server": {
                "servers": partitions,
                "durability": durability,
                "snapshot_every_s": rng.choice(focus.snapshot_every_s),
                "lease_s": rng.choice((1.0, 3.0, 10.0)),
                "stuck_s": rng.choice((1.0, 60.0)),
            },
        }
    )
