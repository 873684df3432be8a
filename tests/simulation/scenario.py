"""Derives a scenario from a seed: the jobs, the speeds, and the faults with their triggers."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from random import Random
from typing import NamedTuple

from paramserver.wire.job.program import program_job, settings_of
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import Table
from tests.simulation.focuses import FAULTS, REQUESTS, Focus
from tests.simulation.ledger import CHAIN, Shape, most_steps


class Fault(NamedTuple):
    """A fault that strikes `delay_s` after its `trigger` has happened `count` times."""

    #: "update": θ has changed; "phase": the servers have started, or a job has entered a phase; "request": a user
    #: submits, resumes or extends a job.
    trigger: str
    count: int
    delay_s: float
    kind: str
    #: Selects the affected process.
    number: int
    duration_s: float


class Life(NamedTuple):
    """What a user does with one job."""

    job: Job
    #: The longer job with which the user continues once `job` is done; None if there is none.
    extended: Job | None
    #: The job is submitted after this many updates of the job before it, or else when that one has ended.
    submit_after: float
    #: Whether the user resumes the job if it is stopped or fails.
    resumes: bool
    #: For a program, the argument `repeat` of `connect`.
    may_repeat: bool


@dataclass(frozen=True)
class Scenario:
    """Everything that a seed decides before the simulation begins."""

    lives: tuple[Life, ...]
    workers: int
    faults: tuple[Fault, ...]
    latency_s: float
    compute_s: float
    disk_s: float
    chunk_bytes: int
    unreliable: bool
    #: Whether a restarted worker keeps its name.
    keeps_names: bool
    #: The number of servers.
    partitions: int
    #: The mean duration of a computation in a server's thread.
    thread_s: float
    #: Whether the servers treat θ and the tables as large, and so read them in several blocks, in a thread.
    is_large: bool

    @property
    def jobs(self) -> list[Job]:
        """The jobs as they are submitted."""
        return [life.job for life in self.lives]

    @property
    def describe(self) -> str:
        """Describe the scenario in one line."""
        jobs = ", ".join(
            f"{_kind_of(j)}, {j.train.mode} (backup_workers {j.train.backup_workers}, staleness {j.train.staleness}, "
            f"max_delay {j.train.max_delay}), "
            f"{j.data.sites} sites, {j.data.shards} shards, {j.train.steps} steps, {j.train.updates} updates, "
            f"{'weighted, ' * j.train.weighted}"
            f"momentum {j.optimizer.momentum}, table_max_rows {j.server.table_max_rows}, "
            f"durability {j.server.durability}, lease {j.server.lease_s} s, snapshots every "
            f"{j.server.snapshot_every_s} s"
            for j in self.jobs
        )
        return (
            f"{jobs}; {self.partitions} servers, {self.workers} workers, "
            f"{len(self.faults)} faults, "
            f"latency {self.latency_s} s, computing {self.compute_s} s, disk {self.disk_s} s, "
            f"threads {self.thread_s} s, {'large, ' * self.is_large}"
            f"chunks of {self.chunk_bytes} bytes{', wild network' if self.unreliable else ''}"
        )


def _kind_of(job: Job) -> str:
    if job.program is None:
        return "model"
    return "program with ranks" if job.program.has_ranks else "program without ranks"


def draw(rng: Random, focus: Focus) -> Scenario:
    """Return the scenario of a seed."""
    unreliable = rng.random() < focus.unreliable
    durability = rng.choice(focus.durabilities)
    partitions = rng.choice(focus.partitions)
    sites = rng.choice(focus.sites) if focus.sites else 0
    count = 2 if rng.random() < focus.second_job else 1
    jobs = [draw_job(rng, focus, sites, number, durability, partitions) for number in range(1, count + 1)]
    if focus.ranks:
        has_ranks = rng.choice(focus.ranks)
        jobs = [as_program(job, has_ranks, rng, focus) for job in jobs]
    scenario = Scenario(
        lives=tuple(_draw_life(rng, focus, job, jobs[0]) for job in jobs),
        workers=sum(rng.choice(focus.workers) for _ in range(sites or 1)),
        faults=(),
        latency_s=rng.choice((0.0005, 0.01, 0.1)),
        compute_s=rng.choice(focus.compute_s),
        disk_s=rng.choice(focus.disk_s),
        chunk_bytes=1 << 20 if unreliable or rng.random() < 0.6 else 256,
        unreliable=unreliable,
        keeps_names=rng.random() < 0.7,
        partitions=partitions,
        thread_s=rng.choice(focus.thread_s),
        is_large=rng.random() < focus.large,
    )
    return replace(scenario, faults=_draw_faults(rng, focus, scenario))


def _draw_faults(rng: Random, focus: Focus, scenario: Scenario) -> tuple[Fault, ...]:
    kinds = focus.faults
    if not kinds:
        chosen = [rng.choice(FAULTS), *rng.sample((*FAULTS, *REQUESTS, *focus.favoured), rng.randint(1, 4))]
        kinds = tuple(kind for kind in chosen for _ in range(rng.randint(1, 3)))
    requests = sum(2 if life.extended else 1 for life in scenario.lives)
    updates = sum(_updates_of(life.extended or life.job) for life in scenario.lives)
    counts = {"update": max(1, updates - 1), "phase": 2 + 3 * requests, "request": requests + ("stop job" in kinds)}
    lasting_s = rng.choice(focus.lasting_s)
    faults: list[Fault] = []
    for _ in range(rng.choice(focus.fault_counts)):
        trigger = rng.choice(focus.triggers)
        count = rng.randint(1, counts[trigger])
        # A message, a computation or a snapshot is then in progress.
        delay_s = rng.random() * rng.choice((0, 4 * scenario.latency_s, 2 * scenario.compute_s, 15 * scenario.disk_s))
        if faults and rng.random() < 0.25:
            # Strike together with the previous fault, or during the recovery from it.
            trigger, count = faults[-1].trigger, faults[-1].count
            delay_s += faults[-1].delay_s + rng.choice((0, faults[-1].duration_s))
        duration_s = rng.expovariate(1 / lasting_s)
        faults.append(Fault(trigger, count, delay_s, rng.choice(kinds), rng.randrange(1 << 16), duration_s))
    return tuple(faults)


def _updates_of(job: Job) -> int:
    return job.train.updates or (job.train.steps or 0) * (1 if job.train.mode == "sync" else job.data.shards)


def _draw_life(rng: Random, focus: Focus, job: Job, first: Job) -> Life:
    """Return a `Life` whose final length is that of `job`. Only durable jobs are queued, resumed or extended."""
    is_durable = job.server.durability != "none"
    drops_pushes = job.train.backup_workers or job.train.max_delay
    has_ranks = job.program is not None and job.program.has_ranks
    life = Life(
        job=job,
        extended=None,
        submit_after=rng.randint(0, _updates_of(first)) if is_durable and rng.random() < 0.7 else math.inf,
        resumes=is_durable and rng.random() < 0.85,
        may_repeat=not (has_ranks and not drops_pushes and rng.random() < focus.cannot_repeat),
    )
    unit = "updates" if job.train.updates else "steps"
    length = getattr(job.train, unit)
    if not is_durable or length == 1 or rng.random() >= focus.extends:
        return life
    shorter = job.train.model_copy(update={unit: rng.randint(1, length - 1)})
    return life._replace(job=job.model_copy(update={"train": shorter}), extended=job)


def as_program(job: Job, has_ranks: bool, rng: Random, focus: Focus) -> Job:
    """Return the job of a program with the same ledger, and with those settings that a program can have."""
    shape = Shape(job)
    settings = settings_of(job) | {"seed": shape.number}
    del settings["absent_s"]
    if job.train.mode == "sync" and job.server.durability == "log":
        settings["durability"] = "snapshot"
    tables = {"rows": Table(1)} if job.task.options["rows"] else {}
    steps = shape.steps
    if job.train.weighted:
        updates = shape.updates - rng.randrange(shape.shards)
        settings |= {"steps": None, "updates": updates, "weighted": rng.choice(focus.weighted)}
        steps = most_steps(updates)
    size = shape.parts * (3 * shape.shards * steps + CHAIN)
    return program_job({"ledger": (size,)}, tables, shape.shards, has_ranks, settings, job.server.servers)


def draw_job(rng: Random, focus: Focus, sites: int, number: int, durability: str, partitions: int) -> Job:
    """Return a job with random settings and a deterministic model."""
    mode, shards, steps = rng.choice(focus.modes), rng.choice(focus.shards), rng.choice(focus.steps)
    train: dict[str, object] = {"mode": mode, "steps": steps, "dtype": "float64", "reduce": "sum"}
    if mode == "backup_workers":
        train |= {"mode": "sync", "backup_workers": (sites or shards) - rng.randint(1, sites or shards)}
    if mode in ("ssp", "async"):
        # These jobs are so short that `staleness` alone decides the lead in async.
        staleness = rng.choice((0, 1, 3) if mode == "ssp" or focus.weighted else (0, 3, 9))
        train |= {"staleness": staleness, "max_delay": rng.choice((0, 0, 1, 3))}
    is_weighted = mode == "async" and bool(focus.weighted)
    if is_weighted:
        train |= {"weighted": True, "max_delay": 0}
    refuse_norm = 1e6 * (rng.random() < focus.asks)
    train["refuse_norm"] = refuse_norm if partitions == 1 else 0.0
    clip_norm = 1e6 * (rng.random() < focus.asks and not is_weighted)
    validates = rng.random() < focus.validates
    held_out = {"validation": "ledger" if validates else "", "test": "ledger" if sites and validates else ""}
    # Tables allow neither.
    has_rows = rng.random() < focus.has_rows and durability != "log" and not train["refuse_norm"]
    is_divided = validates and not sites and rng.random() < focus.divides
    # Outside sync, other settings decide this, so that the seeds of the mutations keep their scenarios.
    other_momentum = focus.momenta[(steps + shards) % len(focus.momenta)] * (mode != "backup_workers" and shards > 1)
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
                "momentum": rng.choice(focus.momenta) if mode == "sync" else other_momentum,
                "clip_norm": clip_norm,
            },
            "server": {
                "servers": partitions,
                "durability": durability,
                "snapshot_every_s": rng.choice(focus.snapshot_every_s),
                "lease_s": rng.choice((1.0, 3.0, 10.0)),
                "stuck_s": rng.choice((1.0, 60.0)),
                "table_max_rows": rng.choice(focus.max_rows) if has_rows else 0,
            },
        }
    )
