"""The distributions from which seeds draw their scenarios: those of ordinary seeds, and narrow ones with names."""

from __future__ import annotations

from dataclasses import dataclass, replace

MODES = ("sync", "sync", "sync", "backup_workers", "ssp", "async", "async")

#: With `log`, every acknowledged gradient raises `Oracle.promised_version`.
DURABILITIES = ("snapshot",) * 5 + ("log",) * 3 + ("none",)

#: The possible numbers of servers.
PARTITIONS = (1, 1, 1, 2, 2, 3)

#: The kinds of fault, see `Faults`. A kind that is listed several times is drawn more often.
FAULTS = (
    *("kill server",) * 4,
    *("kill server while it writes",) * 3,
    *("cut power",) * 3,
    *("cut power while it writes",) * 3,
    *("terminate server",) * 2,
    "terminate all servers",
    "freeze server",
    "stall thread",
    *("reset servers while a thread stalls",) * 2,
    *("kill worker",) * 4,
    *("freeze worker",) * 3,
    "slow worker",
    *("split network",) * 3,
    *("reset",) * 3,
    *("reset worker",) * 2,
    *("reset worker while servers wait",) * 2,
    *("join",) * 2,
    *("leave",) * 2,
    *("cut power after a promise",) * 4,
    *("fail disk",) * 2,
    *("fill disk",) * 3,
    *("damage snapshot",) * 4,
    *("remove snapshot",) * 3,
    *("make file unreadable",) * 3,
    "damage server.json",
    "fail worker",
)

#: What users ask for while a job runs. These are drawn like faults, but do not count as faults in the reach.
REQUESTS = (*("checkpoint",) * 3, *("export",) * 2, *("set",) * 4, *("stop job",) * 4, "invalid request")


@dataclass(frozen=True)
class Focus:
    """The distribution of scenarios. It can be narrowed to those that expose one kind of bug."""

    modes: tuple[str, ...] = MODES
    durabilities: tuple[str, ...] = DURABILITIES
    #: The kinds of fault and request. If it is empty, each seed draws a few kinds and their frequencies (swarm testing;
    #: Groce et al., 2012), because one kind often hides the effect of another.
    faults: tuple[str, ...] = ()
    #: Kinds that such a seed draws more often.
    favoured: tuple[str, ...] = ()
    #: How many faults there are.
    fault_counts: tuple[int, ...] = (3, 5, 8, 8, 12, 20)
    #: The mean duration of a fault.
    lasting_s: tuple[float, ...] = (0.02, 0.2, 1.0)
    #: The kinds of progress that trigger them, see `Fault`.
    triggers: tuple[str, ...] = (*("update",) * 7, "phase", *("request",) * 2)
    #: How often there is a second job, and how often a job is extended once it is done.
    second_job: float = 0.25
    extends: float = 0.25
    workers: tuple[int, ...] = (0, 1, 1, 2, 2, 3, 5)
    shards: tuple[int, ...] = (1, 2, 3, 3, 4)
    steps: tuple[int, ...] = (2, 3, 4, 5)
    compute_s: tuple[float, ...] = (0.005, 0.05, 0.3)
    disk_s: tuple[float, ...] = (0.0002, 0.005, 0.05)
    thread_s: tuple[float, ...] = (0.0002, 0.005, 0.1)
    #: How often the servers treat their state as large.
    large: float = 0.35
    momenta: tuple[float, ...] = (0.0, 0.5)
    snapshot_every_s: tuple[float, ...] = (0.05, 0.2, 1.0, 4.0)
    #: How often single messages are lost, duplicated and reordered.
    unreliable: float = 0.12
    #: The share of messages that are duplicated in that case.
    doubled: float = 0.05
    partitions: tuple[int, ...] = PARTITIONS
    #: How often updates need a norm, which several servers must compute together. No gradient exceeds the bound.
    asks: float = 0.35
    #: How often jobs have validation data.
    validates: float = 0.3
    #: How often validation data is divided among the workers, if there are no sites.
    divides: float = 0.4
    #: How often jobs have a table.
    has_rows: float = 0.4
    #: The values of `table_max_rows` for these jobs.
    max_rows: tuple[int, ...] = (0, 0, 2, 4, 9)
    #: How often a worker sends all its gradients in one message, as it does after short steps.
    together: float = 0.0
    #: The possible numbers of sites, if workers have their own data. `shards` and `workers` are then those of a site.
    sites: tuple[int, ...] = ()
    #: If not empty, the jobs are those of programs, and one of these values says whether their workers have ranks.
    ranks: tuple[bool, ...] = ()
    #: How often programs with ranks have `repeat=False`, if their settings allow it.
    cannot_repeat: float = 0.6
    #: If not empty, the shards of an async job share its steps, and one of these values says whether it is weighted.
    #: Only programs, which then have `updates`, can do so without weights.
    weighted: tuple[bool, ...] = ()


#: All scenarios.
ALL = Focus()

#: Workers have several shards each, and push sums. Most faults hit workers.
SUMS = Focus(
    modes=("sync",),
    favoured=("join", "slow worker", "freeze worker", "kill worker", "reset", "set") * 6,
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
    faults=(*("slow worker",) * 4, "kill worker", "freeze worker", "join", "kill server", "set"),
    fault_counts=(2, 3, 5),
    lasting_s=(0.4,),
    workers=(2, 3),
    shards=(4, 6),
    steps=(16,),
    second_job=0.0,
    compute_s=(0.05, 0.3),
    snapshot_every_s=(4.0,),
    unreliable=0.0,
    partitions=(1, 1, 2),
)

#: Sites of unequal size, some with several workers.
SITES = Focus(sites=(2, 3, 3), shards=(1, 2, 3), workers=(1, 1, 2), validates=0.7)

#: Programs that pull and push.
PROGRAMS = Focus(
    ranks=(True, True, False),
    modes=(*MODES, "ssp", "async"),
    partitions=(1, 1, 2, 3),
)

#: Weighted jobs, often on several servers.
WEIGHTED = Focus(modes=("async",), weighted=(True,), partitions=(1, 2, 2, 3))

#: Programs that end after a number of updates.
UPDATES = replace(PROGRAMS, modes=("async",), weighted=(False, True), partitions=(1, 2, 2, 3))

#: Jobs follow each other and are extended. Faults often meet these requests.
LIVES = Focus(
    favoured=("fill disk", "fill disk", "fail disk", "stop job") * 10,
    triggers=("update", "update", "request"),
    second_job=0.6,
    extends=0.8,
    partitions=(1, 2, 2, 3),
)

#: Several servers wait for each other in every update, and workers reconnect.
RECONNECTS = Focus(favoured=("reset worker while servers wait",) * 40, partitions=(2, 2, 3), asks=1.0)

_ORDINARY = (
    *(ALL, PROGRAMS, SUMS, SITES, UPDATES, LIVES, RECONNECTS, WEIGHTED),
    *(ALL, PROGRAMS, SUMS, replace(SITES, modes=("async", "sync"), weighted=(True,))),
    *(SPEEDS, replace(LIVES, ranks=PROGRAMS.ranks), replace(RECONNECTS, ranks=PROGRAMS.ranks), ALL),
)


def focus_of(seed: int) -> Focus:
    """Return the focus of an ordinary seed."""
    return _ORDINARY[seed % len(_ORDINARY)]


_CRASHES = ("kill server", *("kill server while it writes",) * 4)
_POWER_CUTS = ("cut power", "cut power while it writes", "cut power while it writes")
_WORKERS = ("kill worker", "freeze worker", "split network", "reset", "join")

#: The server dies, mostly during a disk operation.
CRASHES = Focus(
    durabilities=("snapshot",),
    faults=_CRASHES,
    fault_counts=(5, 8),
    lasting_s=(0.08,),
    workers=(2, 3),
    steps=(8,),
    compute_s=(0.05, 0.3),
    disk_s=(0.005,),
    snapshot_every_s=(0.05, 0.2),
    unreliable=0.0,
)
#: The server dies, and restarts from a snapshot in the middle of the job.
RESTARTS = Focus(
    modes=("sync",),
    durabilities=("snapshot",),
    faults=("kill server",),
    fault_counts=(5, 8),
    lasting_s=(0.08,),
    workers=(2, 3),
    shards=(3, 4),
    steps=(8,),
    compute_s=(0.05, 0.3),
    disk_s=(0.0002,),
    momenta=(0.5,),
    snapshot_every_s=(0.05, 0.2),
    unreliable=0.0,
)
#: The same in a weighted job.
WEIGHTED_RESTARTS = replace(RESTARTS, modes=("async",), weighted=(True,), partitions=(1, 2))
#: The job has validation data, and the server dies.
VALIDATED = replace(CRASHES, modes=("sync",), validates=1.0)
#: Large tables change and evict while snapshots and clients read them.
LARGE_TABLES = replace(
    CRASHES,
    faults=("stall thread", "checkpoint", "export"),
    thread_s=(0.1,),
    large=1.0,
    partitions=(1, 2),
    asks=0.0,
    has_rows=1.0,
)
#: The disk has no room for the old rows of large tables.
LARGE_TABLES_ON_FULL_DISKS = replace(LARGE_TABLES, faults=("fill disk", "export"), momenta=(0.5,))
#: The servers connect again while a follower copies its state.
SLOW_COPIES = replace(
    LARGE_TABLES, faults=("reset servers while a thread stalls",), thread_s=(0.005,), partitions=(2,), has_rows=0.0
)
#: The machine loses power.
POWER_CUTS = Focus(durabilities=("snapshot",), faults=_POWER_CUTS, fault_counts=(5, 8), unreliable=0.0)
#: A bit of a snapshot flips, and the server dies.
BIT_FLIPS = Focus(
    modes=("sync",),
    durabilities=("snapshot",),
    faults=("damage snapshot", "kill server"),
    fault_counts=(5, 8),
    steps=(5, 8),
    disk_s=(0.0002,),
    snapshot_every_s=(0.05,),
    unreliable=0.0,
)
#: The machine loses power right after an acknowledgement.
POWER_CUTS_AFTER_ACK = Focus(
    modes=("sync",),
    durabilities=("snapshot",),
    faults=("cut power after a promise",),
    fault_counts=(5, 8),
    lasting_s=(0.08,),
    workers=(2, 3),
    steps=(8,),
    disk_s=(0.05,),
    snapshot_every_s=(4.0,),
    unreliable=0.0,
)
#: The policy changes repeatedly, and the server loses power.
SWITCHES = Focus(
    faults=("set", "set", "cut power after a promise"),
    fault_counts=(8,),
    lasting_s=(0.08,),
    workers=(2, 3),
    shards=(3, 4),
    steps=(8,),
    momenta=(0.0,),
    unreliable=0.0,
)
#: Workers are silent until they have lost their leases, and then push.
FENCED = Focus(
    faults=("freeze worker", "split network"),
    fault_counts=(5, 8),
    lasting_s=(2.0,),
    workers=(2, 3),
    steps=(8,),
    unreliable=0.0,
)
#: Workers die, freeze and are disconnected.
WORKER_FAULTS = Focus(faults=_WORKERS, fault_counts=(5, 8, 12), workers=(2, 3, 5), unreliable=0.0)
#: Messages are lost, duplicated and reordered.
UNRELIABLE = Focus(
    modes=("ssp", "async"), faults=("join",), fault_counts=(1,), workers=(2, 3, 5), steps=(8,), unreliable=1.0
)
#: Workers run at different speeds.
UNEVEN_SPEEDS = Focus(
    modes=("ssp", "async"), faults=("slow worker", "join", "reset"), workers=(2, 3, 5), steps=(5, 8), unreliable=0.0
)
#: Sync rounds in which workers are slow or die.
ROUNDS = Focus(
    modes=("sync", "backup_workers"),
    faults=("slow worker", "kill worker"),
    workers=(2, 3, 5),
    shards=(3, 4),
    unreliable=0.0,
)
#: The machine loses power while gradients are logged to a slow disk.
LOGGED = Focus(
    modes=("async", "ssp"),
    durabilities=("log",),
    faults=_POWER_CUTS,
    fault_counts=(5, 8, 12),
    lasting_s=(0.2,),
    workers=(2, 3, 5),
    shards=(3, 4),
    steps=(5, 8),
    compute_s=(0.005, 0.05),
    disk_s=(0.005, 0.05),
    snapshot_every_s=(4.0,),
    unreliable=0.0,
)
#: One or all of several servers lose power while gradients are logged.
LOGGED_SERVERS = replace(
    LOGGED,
    faults=(*("cut power while it writes",) * 2, *("cut power after a promise",) * 3, "kill server while it writes"),
    lasting_s=(0.08,),
    workers=(2, 3),
    compute_s=(0.05,),
    disk_s=(0.05,),
    partitions=(2, 3),
)
#: Several servers share θ, and one of them dies, mostly during a disk operation.
SERVERS = Focus(
    durabilities=("snapshot",),
    faults=(*_CRASHES, "checkpoint", "checkpoint"),
    fault_counts=(5, 8),
    lasting_s=(0.08,),
    workers=(2, 3),
    steps=(8,),
    disk_s=(0.005,),
    momenta=(0.0,),
    snapshot_every_s=(0.05, 0.2),
    unreliable=0.0,
    partitions=(2, 3),
    asks=0.5,
)
#: Several servers lose power right after an acknowledgement.
SERVER_POWER_CUTS_AFTER_ACK = replace(
    POWER_CUTS_AFTER_ACK, partitions=(2, 3), modes=("sync", "async"), disk_s=(0.005, 0.05)
)
#: Workers die, freeze and are disconnected from some of several servers.
SERVERS_WITH_WORKER_FAULTS = Focus(
    durabilities=("snapshot",),
    faults=_WORKERS,
    fault_counts=(5, 8, 12),
    lasting_s=(2.0,),
    workers=(2, 3),
    steps=(5, 8),
    unreliable=0.0,
    partitions=(2, 3),
)
#: Workers of several servers die one after another.
SERVERS_WITH_WORKER_KILLS = replace(
    SERVERS_WITH_WORKER_FAULTS,
    faults=("kill worker",),
    fault_counts=(40,),
    lasting_s=(0.02,),
    workers=(3,),
    shards=(3, 4),
    compute_s=(0.005,),
)
#: Rounds of several servers close without some shards.
BACKUPS = replace(
    SERVERS_WITH_WORKER_FAULTS,
    modes=("backup_workers",),
    faults=("slow worker", "slow worker", "join"),
    shards=(2,),
    steps=(20,),
)
#: Workers of several servers run at different speeds.
SERVERS_WITH_UNEVEN_SPEEDS = replace(UNEVEN_SPEEDS, partitions=(2, 3))
#: Messages between workers and several servers are lost, duplicated and reordered.
UNRELIABLE_SERVERS = replace(UNRELIABLE, partitions=(2, 3), modes=("sync", "ssp", "async"))
#: The policy of a job on several servers changes repeatedly.
SERVER_SWITCHES = replace(
    SWITCHES,
    partitions=(2, 3),
)
#: The policy changes during rounds with many workers, so the servers usually hold some gradients.
ROUND_SWITCHES = replace(
    SERVER_SWITCHES, modes=("sync", "backup_workers"), faults=("set",), fault_counts=(12,), workers=(3, 5)
)
#: Power is lost soon after a switch and before the first snapshot, so the job restarts from the beginning.
RESTARTS_FROM_SCRATCH = replace(
    SERVER_SWITCHES,
    triggers=("phase",),
    faults=("set", "cut power after a promise", "cut power after a promise"),
    compute_s=(0.3,),
    disk_s=(0.05,),
    snapshot_every_s=(4.0,),
)
#: Bits flip in the snapshots of several servers.
SERVER_BIT_FLIPS = replace(
    SERVERS,
    modes=("async",),
    faults=("damage snapshot", "damage snapshot", *_CRASHES),
    fault_counts=(8, 12),
    steps=(5, 8),
    snapshot_every_s=(0.05,),
)
#: Bits flip in the snapshots of two servers, which die while they write the next snapshot.
BIT_FLIPS_AND_TORN_WRITES = replace(
    SERVER_BIT_FLIPS,
    faults=("damage snapshot", *("kill server while it writes",) * 3),
    fault_counts=(12, 20),
    shards=(1, 2),
    steps=(8,),
    snapshot_every_s=(0.2,),
    partitions=(2,),
)
#: Jobs are short, and end during a fault.
SHORT_JOBS = Focus(
    durabilities=("snapshot",),
    faults=("kill server", "kill server while it writes", "kill server while it writes", "reset", "reset"),
    fault_counts=(8, 12),
    lasting_s=(0.08,),
    steps=(1, 2),
    compute_s=(0.3,),
    disk_s=(0.05,),
    unreliable=0.0,
    partitions=(2, 3),
    asks=1.0,
)
#: Connections break repeatedly during the only step of a job.
RESETS_IN_ONLY_STEP = replace(SHORT_JOBS, faults=("reset",), fault_counts=(30,), steps=(1,))
#: A server dies repeatedly while it writes the last snapshot of a one-step job.
KILLS_IN_LAST_SNAPSHOT = replace(
    SHORT_JOBS,
    faults=("kill server while it writes", "kill server"),
    triggers=("phase",),
    fault_counts=(5,),
    steps=(1,),
)
#: Workers push sums, and nothing goes wrong.
FAULTLESS_SUMS = replace(SUMS, fault_counts=(0,), workers=(2, 3), shards=(8,), unreliable=0.0)
#: The policy changes while sums are computed or wait in their round.
SUM_SWITCHES = replace(FAULTLESS_SUMS, faults=("set",), fault_counts=(8,), steps=(8,), momenta=(0.0,), partitions=(1,))
#: The only worker of a site dies, and so does the server.
SITES_COME_AND_GO = replace(
    SITES,
    durabilities=("snapshot",),
    faults=("kill worker", "kill worker", "kill server"),
    fault_counts=(3, 5),
    workers=(1,),
    steps=(5,),
    snapshot_every_s=(0.05,),
    unreliable=0.0,
    validates=1.0,
)
#: Shards move while sums are lost, duplicated and reordered.
UNRELIABLE_SUMS = replace(
    FAULTLESS_SUMS,
    faults=("join",),
    fault_counts=(3,),
    workers=(1,),
    steps=(8,),
    compute_s=(0.005,),
    partitions=(1,),
    unreliable=1.0,
    doubled=0.6,
    has_rows=0.0,
)
#: Workers that push sums to several servers die or freeze.
SUMS_WITH_WORKER_FAULTS = replace(FAULTLESS_SUMS, faults=_WORKERS, fault_counts=(8, 12), partitions=(2, 3))
#: Ranks with `repeat=False` are away while servers crash and restart.
ABSENT_RANKS = replace(
    UPDATES,
    ranks=(True,),
    cannot_repeat=1.0,
    weighted=(False,),
    durabilities=("snapshot",),
    faults=("freeze worker", "kill server", "terminate server"),
    lasting_s=(1.0,),
    shards=(2, 3),
    snapshot_every_s=(4.0,),
    unreliable=0.0,
    partitions=(1, 1, 2),
)
#: Two jobs are stopped, resumed and extended, while disks fill up and servers die.
JOB_CHANGES = Focus(
    durabilities=("snapshot", "snapshot", "log"),
    faults=("stop job", "fill disk", "fail disk", "kill server while it writes", "cut power while it writes"),
    triggers=("request", "request", "phase", "update"),
    second_job=1.0,
    extends=1.0,
    shards=(1, 2),
    steps=(2, 3),
    unreliable=0.0,
    partitions=(1, 2, 2, 3),
)
#: Files are missing or unreadable for a while, also those of jobs that have ended.
HIDDEN_FILES = replace(
    JOB_CHANGES,
    faults=(*("remove snapshot", "make file unreadable") * 3, "damage server.json", "checkpoint", "export", "stop job"),
    triggers=("request", "phase", "phase", "update"),
    extends=0.5,
)
#: Like `JOB_CHANGES`, with programs.
PROGRAM_CHANGES = replace(JOB_CHANGES, ranks=(True, False))
#: Jobs fail, and other jobs take their place before they are resumed.
FAILED_JOBS = replace(
    JOB_CHANGES,
    faults=(*JOB_CHANGES.faults, "set", *("fail worker",) * 5),
    durabilities=("snapshot", "log", "log"),
    modes=("sync", "async", "ssp"),
    triggers=ALL.triggers,
    workers=(1,),
    extends=0.3,
)
#: The disks of several servers fill up while gradients are logged, and servers die.
LOGGED_ON_FULL_DISKS = replace(
    LOGGED_SERVERS,
    faults=("fill disk", "fill disk", "fail disk", "set", "kill server while it writes", "cut power after a promise"),
    steps=(3, 5),
    snapshot_every_s=(0.2, 4.0),
)

#: Every focus by its name. Each one also runs without a planted error.
NAMED = {name: value for name, value in dict(globals()).items() if isinstance(value, Focus)}
