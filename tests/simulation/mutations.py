"""Faults put into the real code on purpose, each of which the simulation must find.

A mutation replaces a piece of the source of one function, which must be there exactly once: if the code moves on, the
mutation fails loudly instead of testing nothing.
"""

from __future__ import annotations

import importlib
import inspect
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

from tests.simulation.scenario import ALL, SUMS, Focus

_CRASHES = ("kill server", *("kill server while it writes",) * 4)
_POWER_CUTS = ("cut power", "cut power while it writes", "cut power while it writes")
_WORKERS = ("kill worker", "stop worker", "part", "reset", "join")

#: The server dies, mostly at its disk.
CRASHES = Focus(
    durabilities=("snapshot",),
    faults=_CRASHES,
    troubles=(5, 8),
    lasting=0.02,
    spread=(4.0,),
    workers=(2, 3),
    steps=(8,),
    compute_s=(0.05, 0.3),
    disk_s=(0.005,),
    snapshot_every_s=(0.05, 0.2),
    wild=0.0,
)
#: The server dies, and comes back to a θ from the middle of the job.
RETURNS = Focus(
    modes=("sync",),
    durabilities=("snapshot",),
    faults=("kill server",),
    troubles=(5, 8),
    lasting=0.02,
    spread=(1.5, 4.0),
    workers=(2, 3),
    shards=(3, 4),
    steps=(8,),
    compute_s=(0.05, 0.3),
    disk_s=(0.0002,),
    momenta=(0.5,),
    snapshot_every_s=(0.05, 0.2),
    wild=0.0,
)
#: There are validation data, and the server dies.
VALIDATED = replace(CRASHES, modes=("sync",), validates=1.0)
#: The machine loses its power.
POWER_CUTS = Focus(durabilities=("snapshot",), faults=_POWER_CUTS, troubles=(5, 8), wild=0.0)
#: So does its disk lose a bit.
ROT = Focus(
    modes=("sync",),
    durabilities=("snapshot",),
    faults=("rot", "kill server"),
    troubles=(5, 8),
    steps=(5, 8),
    disk_s=(0.0002,),
    snapshot_every_s=(0.05,),
    wild=0.0,
)
#: The machine loses its power when somebody has just been promised something.
AMBUSHES = Focus(
    modes=("sync",),
    durabilities=("snapshot",),
    faults=("cut power after a promise",),
    troubles=(5, 8),
    lasting=0.02,
    spread=(1.5, 4.0),
    workers=(2, 3),
    steps=(8,),
    disk_s=(0.05,),
    snapshot_every_s=(4.0,),
    wild=0.0,
)
#: The policy changes again and again, also while the server dies.
SWITCHES = Focus(
    faults=("switch", "switch", "cut power after a promise"),
    troubles=(8,),
    lasting=0.02,
    workers=(2, 3),
    shards=(3, 4),
    steps=(8,),
    momenta=(0.0,),
    wild=0.0,
)
#: Workers are silent until others have their shards, and then speak.
FENCED = Focus(
    faults=("stop worker", "part"), troubles=(5, 8), lasting=0.5, spread=(4.0,), workers=(2, 3), steps=(8,), wild=0.0
)
#: Workers die, stand still and are cut off.
LOSSES = Focus(faults=_WORKERS, troubles=(5, 8, 12), workers=(2, 3, 5), wild=0.0)
#: Messages are lost, doubled and overtaken.
WILD = Focus(modes=("ssp", "async"), faults=("join",), troubles=(1,), workers=(2, 3, 5), steps=(8,), wild=1.0)
#: Several workers go at different speeds.
APART = Focus(
    modes=("ssp", "async"), faults=("slow worker", "join", "reset"), workers=(2, 3, 5), steps=(5, 8), wild=0.0
)
#: Rounds, with nothing worse than that.
ROUNDS = Focus(
    modes=("sync", "backup_workers"), faults=("slow worker", "kill worker"), workers=(2, 3, 5), shards=(3, 4), wild=0.0
)
#: The machine loses its power while gradients are being logged, on a disk that lags behind.
LOGGED = Focus(
    modes=("async", "ssp"),
    durabilities=("log",),
    faults=_POWER_CUTS,
    troubles=(5, 8, 12),
    lasting=0.05,
    spread=(4.0,),
    workers=(2, 3, 5),
    shards=(3, 4),
    steps=(5, 8),
    compute_s=(0.005, 0.05),
    disk_s=(0.005, 0.05),
    snapshot_every_s=(4.0,),
    wild=0.0,
)
#: So do the machines of several servers, one of them or all.
LOGGED_SERVERS = replace(
    LOGGED,
    faults=(*("cut power while it writes",) * 2, *("cut power after a promise",) * 3, "kill server while it writes"),
    lasting=0.02,
    spread=(8.0,),
    workers=(2, 3),
    compute_s=(0.05,),
    disk_s=(0.05,),
    partitions=(2, 3),
)
#: Several servers share θ, and one of them dies, mostly at its disk.
SERVERS = Focus(
    durabilities=("snapshot",),
    faults=(*_CRASHES, "checkpoint", "checkpoint"),
    troubles=(5, 8),
    lasting=0.02,
    spread=(1.5, 4.0),
    workers=(2, 3),
    steps=(8,),
    disk_s=(0.005,),
    momenta=(0.0,),
    snapshot_every_s=(0.05, 0.2),
    wild=0.0,
    partitions=(2, 3),
    asks=0.5,
)
#: Their machines lose power when somebody has just been promised something.
SERVER_AMBUSHES = replace(AMBUSHES, partitions=(2, 3), modes=("sync", "async"), disk_s=(0.005, 0.05))
#: Workers of several servers die, stand still and are cut off from some of them.
TORN = Focus(
    durabilities=("snapshot",),
    faults=_WORKERS,
    troubles=(5, 8, 12),
    lasting=0.5,
    spread=(1.5, 4.0),
    workers=(2, 3),
    steps=(5, 8),
    wild=0.0,
    partitions=(2, 3),
)
#: They die, one after the other.
FALLEN = replace(
    TORN,
    faults=("kill worker",),
    troubles=(40,),
    lasting=0.005,
    spread=(8.0,),
    workers=(3,),
    shards=(3, 4),
    compute_s=(0.005,),
)
#: Rounds of several servers close without some shards.
BACKUPS = replace(
    TORN,
    modes=("backup_workers",),
    faults=("slow worker", "slow worker", "join"),
    shards=(2,),
    steps=(20,),
    spread=(1.0,),
)
#: Workers of several servers go at different speeds.
SPREAD = replace(APART, partitions=(2, 3))
#: Messages between them are lost, doubled and overtaken.
WILD_SERVERS = replace(WILD, partitions=(2, 3), modes=("sync", "ssp", "async"))
#: Their job has a new policy every other moment.
SERVER_SWITCHES = replace(SWITCHES, partitions=(2, 3), spread=(1.0, 4.0))
#: So has one of rounds with more workers, of whose gradients some are mostly held.
ROUND_SWITCHES = replace(
    SERVER_SWITCHES, modes=("sync", "backup_workers"), faults=("switch",), troubles=(12,), workers=(3, 5)
)
#: The power goes soon after a switch, while the first snapshot is long in coming: the job begins anew.
NEW_BEGINNINGS = replace(
    SERVER_SWITCHES,
    faults=("switch", "cut power after a promise", "cut power after a promise"),
    spread=(1.0,),
    compute_s=(0.3,),
    disk_s=(0.05,),
    snapshot_every_s=(4.0,),
)
#: Bits of their snapshots flip.
SERVER_ROT = replace(
    SERVERS,
    modes=("async",),
    faults=("rot", "rot", *_CRASHES),
    troubles=(8, 12),
    steps=(5, 8),
    snapshot_every_s=(0.05,),
)
#: So do those of two servers, which die while they write the next.
TORN_ROT = replace(
    SERVER_ROT,
    faults=("rot", *("kill server while it writes",) * 3),
    troubles=(12, 20),
    spread=(4.0,),
    shards=(1, 2),
    steps=(8,),
    snapshot_every_s=(0.2,),
    partitions=(2,),
)
#: Jobs are short, and end while something happens.
BRIEF = Focus(
    durabilities=("snapshot",),
    faults=("kill server", "kill server while it writes", "kill server while it writes", "reset", "reset"),
    troubles=(8, 12),
    lasting=0.02,
    spread=(4.0, 8.0),
    steps=(1, 2),
    compute_s=(0.3,),
    disk_s=(0.05,),
    wild=0.0,
    partitions=(2, 3),
    asks=1.0,
)
#: Connections break again and again while a job makes its only step.
CUT_SHORT = replace(BRIEF, faults=("reset",), troubles=(30,), spread=(4.0,), steps=(1,))
#: A server dies again and again while it writes the last snapshot of a job of one step.
BROKEN_OFF = replace(BRIEF, faults=("kill server while it writes",), troubles=(30,), spread=(8.0,), steps=(1,))
#: Workers push sums, and nothing goes wrong.
CALM_SUMS = replace(SUMS, troubles=(0,), workers=(2, 3), shards=(8,), wild=0.0)
#: The policy changes while sums are computed or wait in their round.
SUM_SWITCHES = replace(CALM_SUMS, faults=("switch",), troubles=(8,), steps=(8,), momenta=(0.0,), partitions=(1,))
#: Pinned workers take single shards out of sums, which several servers receive at different times.
PINS = replace(CALM_SUMS, faults=("pin",), troubles=(8,), workers=(1,), compute_s=(0.005,), partitions=(2, 3))
#: Shards move while sums are lost, doubled and overtaken.
WILD_SUMS = replace(
    CALM_SUMS,
    faults=("join",),
    troubles=(3,),
    spread=(1.0,),
    workers=(1,),
    steps=(8,),
    compute_s=(0.005,),
    partitions=(1,),
    wild=1.0,
    doubled=0.6,
    has_rows=0.0,
)
#: Workers that push sums to several servers die or stand still.
TORN_SUMS = replace(CALM_SUMS, faults=_WORKERS, troubles=(8, 12), partitions=(2, 3))


class Mutation(NamedTuple):
    """One fault."""

    name: str
    #: `module:Class.function` or `module:function` below `paramserver`.
    target: str
    old: str
    new: str
    #: Where it can show.
    focus: Focus = ALL
    #: A seed that showed it when this was written; looked at first, since some faults show in one world of fifty.
    seed: int = 0


MUTATIONS = (
    Mutation(
        "skip the deduplication",
        "server.engine.admission:check_step",
        "if step < clock:",
        "if step < clock:\n        return None\n    if False:",
        WILD,
    ),
    Mutation(
        "forget the term and the holder",
        "server.engine.admission:check_step",
        "if state.holder != worker or state.term != term:",
        "if False:",
        FENCED,
        seed=11,
    ),
    Mutation(
        "release the barrier by the count of gradients",
        "server.engine.policies:closes_round",
        "0 < policy.enough <= gradients",
        "(policy.enough or len(clocks) - 1) <= gradients",
        ROUNDS,
    ),
    Mutation(
        "close a round one gradient before there are enough",
        "server.engine.policies:closes_round",
        "policy.enough <= gradients",
        "policy.enough <= gradients + 1",
        ROUNDS,
    ),
    Mutation(
        "apply in the order of arrival",
        "server.engine.engine:Engine._close_round",
        'sorted(self._pushes, key=attrgetter("shard"))',
        "self._pushes",
        ROUNDS,
    ),
    Mutation(
        "count what a switch took back",
        "server.engine.engine:Engine._change_policy",
        "self.clocks[c.shard] -= 1",
        "pass",
        SWITCHES,
    ),
    Mutation(
        "forget a parked pull",
        "server.engine.engine:Engine._answer_pull",
        "if not assignments:",
        "worker.parked = False\n    if not assignments:",
        ROUNDS,
    ),
    Mutation(
        "forget the history over a restart",
        "server.controller.controller:Controller.__init__",
        "History.of(start.history, start.validations)",
        "History()",
        RETURNS,
    ),
    Mutation(
        "let the clocks run on over a restart",
        "server.engine.engine:Engine.state",
        "self.clocks[i] - (i in open_round)",
        "self.clocks[i]",
        RETURNS,
    ),
    Mutation("use a torn snapshot", "server.storage.state_directory:_read", "if found != promised:", "if False:", ROT),
    Mutation(
        "no sync before the rename",
        "server.storage.state_directory:StateDirectory._write",
        "os.fsync(file.fileno())",
        "pass",
        POWER_CUTS,
    ),
    Mutation(
        "no sync of the directory",
        "server.storage.state_directory:StateDirectory.save",
        "os.fsync(self._lock)",
        "pass",
        POWER_CUTS,
    ),
    Mutation(
        "no sync of a new directory",
        "server.storage.state_directory:_make",
        "disk.sync_folder(directory.parent)",
        "pass",
        POWER_CUTS,
    ),
    Mutation(
        "remove the snapshot before the new one is there",
        "server.storage.state_directory:StateDirectory.save",
        "disk.replace(partial, file)",
        "self._good = []; self._remove_others(); disk.replace(partial, file)",
        CRASHES,
        seed=10,
    ),
    Mutation(
        "tell of a checkpoint before it is on the disk",
        "server.controller.checkpointer:Checkpointer.save",
        "return await asyncio.shield(self._take())",
        "self._take(); from paramserver.server.storage.state_directory import Saved; "
        "return Saved('', self._run.engine.version, '')",
        AMBUSHES,
    ),
    Mutation(
        "tell of the end before it is on the disk",
        "server.rpc.control_service:ControlService.Watch",
        "self._jobs.until_idle()",
        "asyncio.sleep(0)",
        AMBUSHES,
    ),
    Mutation(
        "tell of a switch before it is on the disk",
        "server.rpc.control_service:ControlService.SetPolicy",
        'await self._jobs.until_saved("the mode has changed")',
        "pass",
        SWITCHES,
        seed=18,
    ),
    Mutation(
        "accept a job without keeping it",
        "server.controller.job_manager:JobManager._save_submission",
        "self._directory.begin(first)",
        "pass",
        CRASHES,
    ),
    Mutation(
        "acknowledge before the log is on the disk",
        "server.storage.wal:WriteAheadLog.defer",
        "if not held and needed <= self.durable:",
        "if is_promise or (not held and needed <= self.durable):",
        LOGGED,
    ),
    Mutation(
        "hand out work however far the disk is behind",
        "server.storage.wal:WriteAheadLog.defer",
        "if not held and needed <= self.durable:",
        "if not is_promise or (not held and needed <= self.durable):",
        LOGGED,
    ),
    Mutation(
        "no sync of the log", "server.storage.wal_writer:WalWriter._sync", "disk.sync_data(self._file)", "pass", LOGGED
    ),
    Mutation(
        "call safe what the coordinator alone has logged",
        "server.storage.wal:WriteAheadLog.durable",
        "min(self._on_disk)",
        "self._on_disk[0]",
        LOGGED_SERVERS,
        seed=11,
    ),
    Mutation(
        "keep the log of versions that all went back behind",
        "server.storage.wal_reader:records",
        "frame.version == version + 1 and frame.version <= limit",
        "frame.version == version + 1",
        replace(
            LOGGED_SERVERS,
            partitions=(2,),
            compute_s=(0.3,),
            troubles=(12,),
            spread=(2.0,),
            faults=("cut power after a promise",),
            validates=0.0,
        ),
        seed=47,
    ),
    Mutation(
        "go back to what one server's log leads to",
        "server.controller.job_manager:newest_common",
        "if all(any(",
        "if any(any(",
        LOGGED_SERVERS,
        seed=6,
    ),
    Mutation(
        "go back by snapshots alone",
        "server.storage.state_directory:StateDirectory._add_reach",
        "reach(version, segments(self.path, self.tag), is_newest=not found)",
        "version",
        LOGGED_SERVERS,
        seed=7,
    ),
    Mutation(
        "never end a lease",
        "server.engine.deadlines:Deadlines.why_silent",
        "not worker.alive or now < worker.last_seen + limit_s",
        "True",
        LOSSES,
    ),
    Mutation(
        "keep the leases of a worker whose stream broke",
        "server.engine.leases:Leases.revoke_all",
        "sorted(state.shards)",
        "()",
        LOSSES,
    ),
    Mutation(
        "let a shard run one step past the staleness bound",
        "server.engine.policies:_within",
        "<= lead",
        "<= lead + (lead > 0)",
        APART,
    ),
    Mutation(
        "let a gradient be older than max_delay",
        "server.engine.admission:check_numbers",
        "0 < limit < delay",
        "False",
        APART,
    ),
    Mutation(
        "leave the optimizer's state behind",
        "server.partition.store:Store.restore",
        "self.updater.state = type(state)(**{name: optimizer_state[name].copy() for name in state._fields})",
        "pass",
        RETURNS,
    ),
    Mutation(
        "send θ that the worker does not hold as held",
        "server.partition.delivery:send_parameters",
        "session.held == store.version",
        "session.held is not None",
        ROUNDS,
    ),
    Mutation(
        "send chunks of an older θ",
        "server.partition.store:Store.messages",
        "return [*messages, self._lend(last, end)]",
        "self.first = getattr(self, 'first', messages); return [*self.first, self._lend(last, end)]",
        ROUNDS,
        seed=9,
    ),
    Mutation(
        "count what not all servers have",
        "server.controller.arrivals:Arrivals.arrived",
        "== self._followers:",
        ">= 0:",
        FALLEN,
        seed=1,
    ),
    Mutation(
        "forget the term on the other servers",
        "server.follower.follower_engine:FollowerEngine.check",
        "term < fence",
        "False",
        TORN,
        seed=47,
    ),
    Mutation(
        "keep the first of two gradients to a step",
        "server.follower.follower_engine:FollowerEngine.push",
        "self._held[c.node] = c",
        "self._held.setdefault(c.node, c)",
        TORN,
    ),
    Mutation(
        "give out any version of the rest of θ",
        "server.follower.follower_engine:FollowerEngine._proceed",
        "if fetch.version <= self.version",
        "if True",
        SPREAD,
    ),
    Mutation(
        "drop what is held when the policy changes",
        "server.follower.command_runner:CommandRunner._carry_out_one",
        "keeps_gradients=True",
        "keeps_gradients=False",
        ROUND_SWITCHES,
        seed=33,
    ),
    Mutation(
        "go back to a version that not all servers have",
        "server.controller.job_manager:newest_common",
        "if all(any(",
        "if any(any(",
        SERVERS,
    ),
    Mutation(
        "go back to one's own newest version",
        "server.follower.command_runner:CommandRunner.go_back",
        "snapshot = None if directory is None else directory.newest(version)",
        "snapshot = directory.newest(1 << 62)\n    version = snapshot.version if snapshot else version",
        SERVERS,
    ),
    Mutation(
        "take a snapshot in the middle of an update",
        "server.controller.controller:Controller.between_events",
        "self._do(call())",
        "next(call(), None)",
        SERVERS,
    ),
    Mutation(
        "leave what came after the version that all go back to",
        "server.controller.job_manager:JobManager.roll_back",
        "directory.continue_from(beginning, version)",
        "pass",
        TORN_ROT,
        seed=21,
    ),
    Mutation(
        "remove the version that all servers have",
        "server.storage.state_directory:StateDirectory.save",
        "older = [f for f in older if self._versions.get(f, common + 1) <= common][-1:]",
        "older = []",
        SERVERS,
        seed=9,
    ),
    Mutation(
        "tell of a snapshot that one server has",
        "server.controller.checkpointer:Checkpointer._write",
        "(await answer).saved.error",
        '""',
        SERVER_AMBUSHES,
    ),
    Mutation(
        "tell of the end while the last update is under way",
        "server.controller.job_manager:JobManager.until_idle",
        "await run.until_handled()",
        # The wait and this flag each hide the end from clients, so the fault must remove both.
        "run._awaited = None",
        CUT_SHORT,
        seed=15,
    ),
    Mutation(
        "tell of what a lost server has not written",
        "server.controller.controller:Controller.check_remotes",
        "if self.lost is not None:",
        "return\n    if self.lost is not None:",
        BROKEN_OFF,
        seed=27,
    ),
    Mutation(
        "forget the policy when the job begins anew",
        "server.controller.job_manager:JobManager.roll_back",
        "train=before.job.train",
        "train=None",
        NEW_BEGINNINGS,
        seed=37,
    ),
    Mutation(
        "keep what the rounds have closed without",
        "server.controller.controller:Controller.take_report",
        "held.step >= self.engine.clocks[held.shard] or self._arrivals.is_here(name)",
        "True",
        BACKUPS,
    ),
    Mutation(
        "take an answer to what was asked before",
        "worker.exchange.server:Server.pull",
        'case "work" if self._is_outdated(message.work, version):',
        'case "work" if False:',
        WILD_SERVERS,
    ),
    Mutation(
        "forget the validations over a restart",
        "server.controller.controller:Controller.__init__",
        "start.validations",
        "()",
        VALIDATED,
    ),
    Mutation(
        "forget the best θ over a restart",
        "server.storage.snapshot:Parameters.to_store",
        "store.best = None if self.best is None else self.best.copy()",
        "pass",
        VALIDATED,
    ),
    Mutation(
        "keep the best θ on the coordinator alone",
        "server.controller.controller:Controller._carry_out",
        "partition.keep_best(effect)",
        "self.partition.keep_best(effect)",
        replace(VALIDATED, partitions=(2, 3)),
    ),
    Mutation(
        "score a θ of which only the first server's range is new",
        "worker.exchange.exchange:Exchange._reads_all_servers",
        "if self._job.optimizer.searches:",
        "if True:",
        replace(VALIDATED, partitions=(2, 3)),
    ),
    Mutation(
        "add from left to right on the server",
        "server.partition.round_sum:PendingGradients.terms",
        "if self._codec is not None or isinstance(plan, int):",
        "return [sum(arrays[1:], arrays[0])]\n    if False:",
        CALM_SUMS,
    ),
    Mutation(
        "add from left to right on a worker",
        "worker.exchange.sums:Summation.take",
        "while (node := total.node) not in self._partial.complete:",
        "if (left := vars(self).pop('left', None)) is not None:\n"
        "        total = await self._add(left, total)\n"
        "    if total.node not in self._partial.complete:\n"
        "        self.left = total\n"
        "        return None\n"
        "    while False:",
        CALM_SUMS,
    ),
    Mutation(
        "write a gradient into the buffer of a sum that waits",
        "worker.exchange.exchange:Exchange.joined",
        "release(right.buffer)",
        "release(left.buffer)",
        CALM_SUMS,
    ),
    Mutation(
        "give every shard of a sum the samples of the first",
        "worker.exchange.sums:Sum.header",
        "samples=push.samples",
        "samples=first.samples",
        CALM_SUMS,
    ),
    Mutation(
        "count only the first shard of a sum",
        "server.engine.engine:Engine._count",
        "in (c, *c.rest)",
        "in (c,)",
        CALM_SUMS,
    ),
    Mutation(
        "ignore the leases of the later shards of a sum",
        "server.engine.engine:Engine.check_gradient",
        "[self._check_addend(each) for each in (c, *c.rest)]",
        "[self._check_addend(c)]",
        WILD_SUMS,
        seed=2,
    ),
    Mutation(
        "allow sums in rounds with backup workers",
        "server.engine.policies:make_policy",
        "needs_single = enough or",
        "needs_single =",
        replace(CALM_SUMS, modes=("backup_workers",)),
        seed=1,
    ),
    Mutation(
        "compute only the first shard of a refused sum again",
        "worker.exchange.sent:SentPushes.refuse",
        "self._last.pop(other, None)",
        "pass",
        # Another worker would take the shards over.
        replace(SUM_SWITCHES, workers=(1,), shards=(4,)),
        seed=7,
    ),
    Mutation(
        "keep the sums that a switch took back",
        "server.engine.engine:Engine._change_policy",
        "self._pushes.clear()",
        "pass",
        SUM_SWITCHES,
        seed=7,
    ),
    Mutation(
        "take only the pinned shard from a worker that adds it to others",
        "server.engine.leases:Leases.join",
        "sorted(busy) if shard in busy else [shard]",
        "[shard]",
        PINS,
        seed=11,
    ),
    Mutation(
        "mistake a sum on a follower for another that begins at the same shard",
        "server.partition.round_sum:PendingGradients.hold",
        "self.held[node] = values",
        "self.held[node] = next((v for n, v in self.held.items() if n[0] == node[0] and n != node), values)",
        TORN_SUMS,
        seed=1,
    ),
)


@contextmanager
def mutated(mutation: Mutation) -> Iterator[None]:
    """Have the fault in the code for a while.

    Raises:
        AssertionError: if the code is no longer what the mutation expects.
    """
    module_name, _, path = mutation.target.partition(":")
    module = importlib.import_module(f"paramserver.{module_name}")
    *outer, name = path.split(".")
    owner: Any = module
    for part in outer:
        owner = getattr(owner, part)
    original = inspect.getattr_static(owner, name)
    function = getattr(original, "fget", None) or getattr(original, "__func__", original)
    source = textwrap.dedent(inspect.getsource(function))
    found = source.count(mutation.old)
    assert found == 1, f"{mutation.name}: {mutation.old!r} is {found} times in {mutation.target}"
    namespace: dict[str, Any] = {}
    # Outside its class, `super()` raises an error, which would count as finding the fault.
    source = source.replace(mutation.old, mutation.new).replace("super()", f"super({owner.__name__}, self)")
    code = compile(source, f"<{mutation.name}>", "exec", dont_inherit=True)
    # The mutant sees the module's names, and the module does not see the mutant's.
    exec(code, module.__dict__, namespace)
    setattr(owner, name, namespace[name])
    try:
        yield
    finally:
        setattr(owner, name, original)
