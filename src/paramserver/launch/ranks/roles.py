"""Decides which ranks run a worker or a server. This module does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import cycle, islice

from pydantic import BaseModel


class Exit(BaseModel, frozen=True):
    """How the process of a program's rank has ended."""

    status: int
    report: str


class Member(BaseModel, frozen=True):
    """What a rank reports about itself."""

    rank: int
    machine: str
    #: See `Group.launch_id`.
    launch_id: str = ""
    #: A random id, which distinguishes two processes that claim the same rank.
    process: str = ""
    #: Equal for ranks of a machine that can use each other's cores and GPUs.
    container: str = ""
    cores: tuple[int, ...] = ()
    #: The entries of CUDA_VISIBLE_DEVICES; empty if it is not set.
    gpus: tuple[str, ...] = ()
    #: The number of computing processes that the rank wants if it is the only rank of its machine.
    capacity: int = 1
    #: The same for a model that cannot use a GPU.
    cpu_capacity: int = 1
    #: The number of computing processes that the user has requested; 0 for automatic.
    processes: int = 0
    #: Equal for ranks that see the same run directory.
    disk: str = ""
    #: The last `Role.attempt` that the rank has acted on.
    attempt: str = ""
    #: The addresses of the rank's servers, by partition.
    followers: dict[int, str] = {}
    #: The id of the program that the rank runs instead of a worker; otherwise empty.
    program: str = ""
    #: The program's processes that have ended during `attempt`, by their rank.
    exits: dict[int, Exit] = {}


class WorkerPlan(BaseModel, frozen=True):
    """A worker that computes for several ranks, on the cores and GPUs of all of them."""

    processes: int
    cores: tuple[int, ...]
    gpus: tuple[str, ...]


class Role(BaseModel, frozen=True):
    """What a rank has to run."""

    #: A random id that changes whenever the servers start again.
    attempt: str
    partitions: int = 1
    #: The state directories of the rank's servers, by partition, relative to the run directory.
    followers: dict[int, str] = {}
    #: The port of the coordinator. Until it is known, a rank leaves its worker as it is.
    port: int = 0
    #: The addresses of all followers.
    peers: tuple[str, ...] = ()
    worker: WorkerPlan | None = None
    #: Whether the leader is saving the run before it exits.
    is_stopping: bool = False
    #: Why the rank may not take part; empty if it may.
    refusal: str = ""
    is_over: bool = False
    #: Why the run is over, if it has failed.
    failure: str = ""


def plan_workers(members: Iterable[Member], shards: int | None, may_use_gpus: bool = True) -> dict[int, WorkerPlan]:
    """Return one worker for each container, keyed by the rank that runs it.

    Unless a rank names a number, it adds one computing process, or its capacity if it is alone on its machine. All
    workers together have no more processes than there are shards, but each has at least one, so that it can take over.
    """
    groups: dict[tuple[str, str], list[Member]] = {}
    ranks = Counter[str]()
    for member in sorted(members, key=lambda each: each.rank):
        groups.setdefault((member.machine, member.container), []).append(member)
        ranks[member.machine] += 1

    def processes_of(member: Member) -> int:
        capacity = member.capacity if may_use_gpus else member.cpu_capacity
        return member.processes or (capacity if ranks[member.machine] == 1 else 1)

    wanted = [sum(map(processes_of, group)) for group in groups.values()]
    return {
        # Run the worker on the last rank, so that the worker and its loaded data can outlive rank 0.
        group[-1].rank: WorkerPlan(
            processes=processes,
            cores=tuple(sorted({core for member in group for core in member.cores})),
            gpus=tuple(dict.fromkeys(gpu for member in group for gpu in member.gpus)),
        )
        for group, processes in zip(groups.values(), _divide_processes(wanted, shards or sum(wanted)), strict=True)
    }


def _divide_processes(wanted: Sequence[int], total: int) -> list[int]:
    """Divide up to `total` processes evenly among workers. Each gets at least one, and no more than it wants."""
    counts = [1] * len(wanted)
    remaining = total - len(wanted)
    while remaining > 0:
        growing = [index for index, maximum in enumerate(wanted) if counts[index] < maximum][:remaining]
        if not growing:
            break
        for index in growing:
            counts[index] += 1
        remaining -= len(growing)
    return counts


def plan_followers(members: Iterable[Member], coordinator: str, count: int | None = None) -> list[Member]:
    """Return the rank that runs each follower: one per machine, except on the coordinator's machine.

    With `count`, there are exactly that many followers, even if some machines then have several.
    """
    first: dict[str, Member] = {}
    for member in sorted(members, key=lambda each: each.rank):
        first.setdefault(member.machine, member)
    others = [member for machine, member in first.items() if machine != coordinator]
    if count is None:
        return others
    return list(islice(cycle([*others, first[coordinator]] if coordinator in first else others), count))
