"""Checks the guarantees of one job, using only θ and the messages. It knows nothing about the engine."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations, product
from typing import NamedTuple

import numpy as np

from paramserver.server.engine.events import GradientHeader
from paramserver.snapshots.parameters import Parameters
from paramserver.wire.job.schema import Job, TrainSection
from paramserver.wire.tensors.layout import Array
from tests.simulation.ledger import Shape, header, reference, validation_loss
from tests.simulation.table import Rows, Update
from tests.support.oracles.tree_order import tree_sum


class Violation(AssertionError):
    """A guarantee was violated."""


class Undecided(Exception):
    """More snapshots were damaged than a job is guaranteed to survive, and it waits for a person to decide."""


class Policy(NamedTuple):
    """The settings that the simulated users change with `set`."""

    backup_workers: int
    staleness: int
    max_delay: int

    @classmethod
    def of(cls, train: TrainSection) -> Policy:
        """Return the policy of a job."""
        return cls(train.backup_workers, train.staleness, train.max_delay)


@dataclass
class Switch:
    """A requested change of the policy."""

    policy: Policy
    asked_at: float
    answered_at: float = math.inf
    #: The policies that may have been in force while the request was open. Its answer may show any of them.
    concurrent: list[Policy] = field(default_factory=list)


class Origin(NamedTuple):
    """Where a version was first created. After a rollback, its number may be used again."""

    #: `Oracle.starts` at that time.
    start: int
    version: int


class Provenance(NamedTuple):
    """The worker and the version of each gradient of an update, as recorded in one part of θ."""

    by: list[int]
    at: list[int]


@dataclass
class Decision:
    """The gradients of one version according to the first server that applied it. The others must agree."""

    gradients: Sequence[GradientHeader]
    before: Origin
    told: dict[int, Provenance] = field(default_factory=dict)


class State(NamedTuple):
    """What a real server has of one version, in memory or in a snapshot."""

    theta: Array
    optimizer_state: Mapping[str, Array]
    rows: Rows


class OpenRound(NamedTuple):
    """The updates of a round so far, and the weighted sum of their gradients. In sync, a round is one update."""

    updates: tuple[Update, ...]
    total: Array


class Part:
    """One server's part of θ, with its history."""

    def __init__(self, first: Array, shards: int) -> None:
        self.version = 0
        #: One for each version so far, and for later versions that the server may restore.
        self.thetas: list[Array] = [first]
        self.velocities: list[Array] = [np.zeros_like(first)]
        self.rows = [Rows()]
        self.rounds = [OpenRound((), np.zeros_like(first))]
        self.clocks: list[tuple[int, ...]] = [(0,) * shards]
        self.origins = [Origin(0, 0)]
        #: The shards whose gradients each version includes.
        self.contributors: list[frozenset[int]] = [frozenset()]
        #: Every value that the part ever had, with its version and origin.
        self.known: dict[bytes, tuple[int, set[Origin]]] = {first.tobytes(): (0, set(self.origins))}
        #: The tables that each of these values has had. Two orders of the same gradients may lead to the same θ.
        self.known_rows = {first.tobytes(): [Rows()]}

    def append(
        self, theta: Array, velocity: Array, rows: Rows, clocks: tuple[int, ...], origin: Origin, latest: OpenRound
    ) -> None:
        """Advance to the next version, which the last update of this round has made."""
        self.forget_after(self.version)
        self.version += 1
        self.thetas.append(theta)
        self.velocities.append(velocity)
        self.rows.append(rows)
        self.clocks.append(clocks)
        self.origins.append(origin)
        self.rounds.append(latest)
        self.contributors.append(self.contributors[-1] | {shard for shard, _ in latest.updates[-1].named})
        version, origins = self.known.get(theta.tobytes(), (self.version, set()))
        self.known[theta.tobytes()] = self.version, {origin} if version != self.version else origins | {origin}
        self.known_rows.setdefault(theta.tobytes(), []).append(rows)

    def forget_after(self, version: int) -> None:
        """Discard the later versions, which can no longer be restored."""
        columns = self.thetas, self.velocities, self.rows, self.rounds, self.clocks, self.origins, self.contributors
        for column in columns:
            del column[version + 1 :]


class Oracle:
    """Follows the θ of one job through every update and every restart.

    The code that observes a durability promise records it in `promised_version`, `promised_end` or `switched`. Stronger
    durability settings record promises more often.
    """

    def __init__(self, job: Job, found: list[str]) -> None:
        self.job = job
        self._found = found
        self.shape = Shape(job)
        self.parts = [Part(first, self.shape.shards) for first in self.shape.first()]
        self._decisions: dict[Origin, Decision] = {}
        #: (step, number of the worker process) of the last work on each shard that the server sent, and its term.
        self._assigned: dict[int, tuple[int, int]] = {}
        self._terms: dict[int, int] = {}
        self.undisturbed = job.train.mode == "sync" and not job.train.backup_workers
        self._reference, self._losses = reference(self.shape) if self.undisturbed else ([], [])
        #: Has any round closed without a shard?
        self._missed = False
        self.most_backups = job.train.backup_workers
        self._most_staleness = job.train.staleness
        self.submitted = self.has_failed = False
        #: How often the job has got a new controller.
        self.starts = 0
        self.promised_version = 0
        #: The last version that did not come from a round. Rounds are recomputed instead of logged.
        self.logged_version = 0
        self.promised_end: tuple[str, int] | None = None
        #: The switches that may be the last one. An unanswered switch may still take effect later.
        self._switches = [Switch(Policy.of(job.train), -math.inf, -math.inf)]
        #: Whether an older snapshot was restored. If so, any earlier policy may be in force.
        self.corrupted = False
        #: Acknowledgements up to this version may have been sent before the corruption.
        self._corrupted_version = -1
        #: The highest version that was promised before a corruption, and whether the job has fallen back since.
        self._promised_before_corruption = 0
        self._has_fallen_back = False
        #: When the server last agreed to resume or extend the job.
        self.continued_at = -math.inf
        #: How often steps were undone, and the steps of each shard that the coordinator has applied.
        self.rollbacks = 0
        self._applied = [0] * self.shape.shards
        #: The parts of θ from which programs have computed, by (shard, step, worker, part, version).
        self.pulled: dict[tuple[int, ...], Array] = {}

    def note_applied(self, steps: list[int]) -> None:
        """Record how many steps of each shard θ includes now."""
        self.rollbacks += any(new < old for new, old in zip(steps, self._applied, strict=True))
        self._applied = steps

    def version_with(self, shard: int, step: int) -> int:
        """Return the version that applied a gradient which the server has acknowledged."""
        first = self.parts[0]
        version = next((v for v, clocks in enumerate(first.clocks[: first.version + 1]) if clocks[shard] > step), 0)
        if not version:
            raise self._broken(f"step {step} of shard {shard} was acknowledged and is not in θ")
        return version

    def _broken(self, what: str) -> Violation:
        # Record the violation as well as raising it, because the code under test may catch it.
        self._found.append(what)
        return Violation(what)

    @property
    def survives(self) -> bool:
        """Does the job outlive the server?"""
        return self.job.server.durability != "none"

    def versions_of(self, theta: Array) -> list[int]:
        """Return the version of each part of a θ that a worker received."""
        found = []
        for part, values in zip(self.parts, self.shape.cut(theta), strict=True):
            version, _ = part.known.get(values.tobytes(), (None, set()))
            if version is None:
                raise self._broken(f"a worker holds a θ that never was: {theta}")
            found.append(version)
        return found

    def exported(self, version: int, theta: Array, rows: Rows) -> None:
        """Check a θ and its table, which a client was given."""
        origins: list[set[Origin]] = []
        for part, values in zip(self.parts, self.shape.cut(theta), strict=True):
            found, own = part.known.get(values.tobytes(), (None, set()))
            if found != version:
                raise self._broken(f"a client was given version {found} for version {version}")
            origins.append(own)
        if not set.intersection(*origins):
            raise self._broken(f"a client was given a version {version} that was never one: {origins}")
        pairs = zip(self.parts, self.shape.cut(theta), strict=True)
        expected = [
            {key: row for each in tables for key, row in each.without_state().items()}
            for tables in product(*(part.known_rows[values.tobytes()] for part, values in pairs))
        ]
        if not rows.is_ascending or rows.by_key not in expected:
            raise self._broken(f"a client was given the table {rows}, but version {version} has {expected[-1]}")

    def switching(self, policy: Policy, now: float) -> Switch:
        """Record that a change of the policy was requested."""
        self.undisturbed &= not policy.backup_workers
        self.most_backups = max(self.most_backups, policy.backup_workers)
        self._most_staleness = max(self._most_staleness, policy.staleness)
        self._switches.append(Switch(policy, now, concurrent=[switch.policy for switch in self._switches]))
        for switch in self._switches:
            switch.concurrent.append(policy)
        return self._switches[-1]

    def switched(self, switch: Switch, now: float) -> None:
        """Record that the server has confirmed a change of the policy."""
        switch.answered_at = now
        # Switches that were answered before this one was requested no longer apply.
        self._switches = [s for s in self._switches if s.answered_at >= switch.asked_at]

    def check_policy(self, train: TrainSection, answered: Switch | None = None) -> None:
        """Check that a server has one of the policies that may be in force, or had one when it answered a request."""
        policies = [switch.policy for switch in self._switches] if answered is None else answered.concurrent
        if Policy.of(train) not in policies and not self.corrupted:
            raise self._broken(f"the policy is {Policy.of(train)}, promised was one of {policies}")

    def promise_version(self, version: int) -> None:
        """Record that this version must survive a crash."""
        if self.survives and version > self._corrupted_version:
            self.promised_version = max(self.promised_version, version)

    def promise_end(self, status: str, version: int, asked_at: float) -> None:
        """Record that the job must stay ended, unless its user has asked to continue it since `asked_at`."""
        if self.survives and version > self._corrupted_version and asked_at >= self.continued_at:
            self.promised_end = status, version
        self.promise_version(version)

    def continuing(self) -> None:
        """Record that the user asks to continue the job. Set `continued_at` once the server has agreed."""
        self.promised_end = None
        self.continued_at = math.inf

    def program_ended(self, status: str, clocks: tuple[int, ...], asked_at: float) -> None:
        """Record that a program was told that its result, which has these clocks, is saved."""
        if not self.survives or self.corrupted:
            return
        if self.shape.updates:
            # Empty steps make no version.
            clocks = tuple(n - (n > 0 and not self.shape.has_data(shard, n - 1)) for shard, n in enumerate(clocks))
        if clocks not in self.parts[0].clocks:
            raise self._broken(f"a program was told of a result with the clocks {clocks}, which the server lacks")
        self.promise_end(status, self.parts[0].clocks.index(clocks), asked_at)

    def disk_corrupted(self, intact_version: int) -> None:
        """Weaken the guarantees: the restored θ must only be correct, and no older than the snapshot that is left."""
        self._promised_before_corruption = max(self._promised_before_corruption, self.promised_version)
        self.promised_version, self.promised_end = min(self.promised_version, intact_version), None
        self.corrupted = True
        self._corrupted_version = max(len(part.thetas) for part in self.parts) - 1

    def check_warning(self, version: int, has_warning: bool) -> None:
        """Check that a job which continues or ends at this version warns of a fallback if there was one."""
        self._has_fallen_back |= version < self._promised_before_corruption
        if self._has_fallen_back and not has_warning:
            raise self._broken(
                f"version {self._promised_before_corruption} was lost, and version {version} has no warning"
            )
        if has_warning and not self.corrupted:
            raise self._broken("the job warns of a fallback, but no snapshot was damaged")

    def server_died(self) -> None:
        """Forget the state that was only in the server's memory."""
        self._assigned.clear()

    def assigned(self, shard: int, term: int, step: int, worker: int) -> None:
        """Record that the server sent work. Work for different workers may be sent out of term order."""
        if shard not in self._assigned or term >= self._terms[shard]:
            self._assigned[shard], self._terms[shard] = (step, worker), term

    def begun(self, number: int, theta: Array) -> None:
        """Check the first θ of a part."""
        part = self.parts[number]
        if self.survives and (self.promised_version or self.promised_end):
            raise self._broken(f"began anew, though version {self.promised_version} was promised to be kept")
        if theta.tobytes() != part.thetas[0].tobytes():
            raise self._broken("the first θ is not the one that was computed")
        part.version = 0
        part.forget_after(0)

    def restored(self, number: int, version: int, state: State) -> None:
        """Check a part that a server has read or replayed for a restart, a rollback or a request."""
        if not self.survives:
            raise self._broken("a job that was not to be kept came back")
        # After a fallback, a coordinator that restarts reads the skipped snapshot, but must not continue from it.
        is_skipped = self.corrupted and state.theta.tobytes() in self.parts[number].known
        if not is_skipped and (wrong := self._difference(number, version, state)):
            raise self._broken(f"part {number} came back with {wrong}")

    def activated(self, number: int, version: int, state: State) -> None:
        """Check a part from which a server continues."""
        if wrong := self._difference(number, version, state):
            raise self._broken(f"part {number} continues from {wrong}")
        self.parts[number].version = version

    def saved(self, number: int, version: int, parameters: Parameters | None) -> None:
        """Check a part that a server has written to a snapshot; None if the job is saved at its beginning."""
        if parameters is None:
            if self.promised_version:
                raise self._broken(
                    f"part {number} was saved without θ, but version {self.promised_version} was promised"
                )
            return
        state = State(parameters.theta, parameters.optimizer_state, Rows.of(parameters.tables))
        if wrong := self._difference(number, version, state):
            raise self._broken(f"part {number} was saved with {wrong}")
        if not state.rows.is_ascending:
            raise self._broken(f"part {number} was saved with rows that are not sorted by key")
        for best in filter(None, (parameters.best, parameters.former_best)):
            if best.theta.tobytes() not in self.parts[number].known:
                raise self._broken(f"part {number} was saved with a best θ that never existed")
            rows = Rows.of(best.tables)
            expected = [each.without_state() for each in self.parts[number].known_rows[best.theta.tobytes()]]
            if not rows.is_ascending or rows.by_key not in expected:
                raise self._broken(f"part {number} was saved with the best table {rows}, but it was {expected[-1]}")

    def _difference(self, number: int, version: int, state: State) -> str:
        """Describe how a state differs from a version of a part; empty if it does not."""
        part = self.parts[number]
        if version >= len(part.thetas) or state.theta.tobytes() != part.thetas[version].tobytes():
            return f"a θ that version {version} never had"
        arrays = state.optimizer_state
        if self.shape.momentum and not np.array_equal(arrays["velocity"], part.velocities[version]):
            return f"a velocity that version {version} never had"
        if arrived := version % self.shape.round_size:
            expected = part.thetas[version - arrived], part.rounds[version].total
            if not np.array_equal([arrays["round_base"], arrays["round_total"]], expected):
                return f"an open round that version {version} never had"
        if state.rows != part.rows[version]:
            return f"the table {state.rows}, but version {version} has {part.rows[version]}"
        return ""

    def started(self, version: int) -> None:
        """Continue from the version that all servers have restored."""
        if version < self.promised_version:
            raise self._broken(f"came back at version {version}, {self.promised_version} was promised to be kept")
        found = [part.version for part in self.parts]
        if set(found) != {version}:
            raise self._broken(f"the servers go on from version {version} with parts of the versions {found}")
        if len({part.origins[version] for part in self.parts}) > 1:
            raise self._broken(f"the servers go on from parts of version {version} that were never one")
        for part in self.parts:
            part.forget_after(version)
        self.logged_version = min(self.logged_version, version)
        self._assigned.clear()

    def updated(
        self,
        number: int,
        version: int,
        gradients: Sequence[GradientHeader],
        state: State,
        train: TrainSection,
    ) -> None:
        """Check an update of a part against the gradients that its server claims to have applied."""
        part = self.parts[number]
        before, clocks = part.thetas[part.version], part.clocks[part.version]
        named = [(c.shard, c.step) for c in gradients]
        if version != part.version + 1:
            raise self._broken(f"version {version} follows {part.version}")
        if self.shape.updates:
            clocks = self._after_empty_step(clocks, named[0][0])
        for shard, step in named:
            if clocks[shard] != step:
                raise self._broken(f"step {step} of shard {shard} counts, its clock is {clocks[shard]}")
        is_in_rounds = train.mode == "sync"
        if is_in_rounds:
            slowest = min(clocks)
            expected = [(s, slowest) for s, clock in enumerate(clocks) if clock == slowest]
            # Backup workers count sites. A site that is late may have some of its shards in the round.
            size = self.job.data.shards_per_site if self.job.data.sites else 1
            enough = min(len(clocks) - size * train.backup_workers, len(expected))
            late = {shard // size for shard, _ in {*expected} - {*named}}
            is_complete = len(late) <= train.backup_workers and enough <= len(named) <= enough + (size - 1) * len(late)
            if not set(named) <= set(expected) or not is_complete:
                raise self._broken(
                    f"a round of {expected} with backup_workers {train.backup_workers} was made of {named}"
                )
            self._missed |= len(named) < len(expected)
            moved = {shard for shard, _ in expected}
        else:
            self.logged_version = version
            if len(named) != 1:
                raise self._broken(f"{len(named)} gradients were applied together")
            moved = {named[0][0]}
            ahead = named[0][1] - min(clocks)
            lead = max(train.staleness, (self.shape.steps - min(clocks)) // 10 * (train.mode == "async"))
            if not self.shape.updates and ahead > lead:
                raise self._broken(f"shard {named[0][0]} is {ahead} steps ahead, allowed are {lead}")
        after = state.theta.copy()
        told, velocity, latest = self._check_sum(number, version, named, before, after, train)
        self._check_decision(number, Origin(self.starts, version), gradients, told)
        moved_on = tuple(clock + (s in moved) for s, clock in enumerate(clocks))
        began_at = version - len(latest.updates)
        rows = part.rows[began_at].after(self.shape, number, began_at + 1, latest.updates)
        part.append(after, velocity, rows, moved_on, Origin(self.starts, version), latest)
        if wrong := self._difference(number, version, state):
            raise self._broken(f"part {number} was updated to {wrong}")
        if self.undisturbed:
            self._compare(number, after, version)

    def _after_empty_step(self, clocks: tuple[int, ...], shard: int) -> tuple[int, ...]:
        """Return the clocks once a shard has passed its next step, if that has no data and so makes no version."""
        return tuple(clock + (s == shard and not self.shape.has_data(s, clock)) for s, clock in enumerate(clocks))

    def _weight(self, part: Part, shard: int, version: int, train: TrainSection) -> float:
        """Return the weight of a shard's gradient. The jobs reduce by sum, so all shards have the same share."""
        if not self.job.train.weighted:
            return 1.0
        clocks = [each[shard] for each in part.clocks[:version]]
        gap = version - clocks.index(clocks[-1])
        if gap > (self._most_staleness + 2) * self.shape.shards:
            raise self._broken(f"the others have not waited for shard {shard}, which has missed {gap} updates")
        # A weight reaches its upper limit only after `set` has lowered the staleness.
        return min(1 / self.shape.shards * gap, train.staleness + 2)

    def _check_sum(
        self,
        number: int,
        version: int,
        named: Sequence[tuple[int, int]],
        before: Array,
        after: Array,
        train: TrainSection,
    ) -> tuple[Provenance, Array, OpenRound]:
        """Compare a part with the sum of the gradients that its ledger records.

        Returns that record, and the velocity and the round after the update.
        """
        shape, part = self.shape, self.parts[number]
        velocity_before = part.velocities[part.version]
        weight = self._weight(part, named[0][0], version, train)
        arrived = part.version % shape.round_size
        # The first update of a round has moved θ by the velocity already.
        told = shape.views(self._unmoved(before, after, velocity_before * (not arrived), weight))
        gradients: list[Array | None] = [None] * shape.shards
        found = Provenance([], [])
        for shard, step in sorted(named):
            if not shape.has_data(shard, step):
                continue
            at, by = -int(told["at"][shard, step]) - 1, -int(told["by"][shard, step])
            # A program keeps its θ when it reconnects in the middle of a step, even if a crash has undone that version.
            pulled = self.pulled.get((shard, step, by, number, at)) if self.rollbacks else None
            if not 0 <= at < version and pulled is None:
                raise self._broken(f"(shard {shard}, step {step}) in version {version} was computed at version {at}")
            delay = version - 1 - at
            if (train.mode == "sync" and delay) or 0 < train.max_delay < delay:
                raise self._broken(
                    f"(shard {shard}, step {step}) is {delay} versions old, allowed are {train.max_delay}"
                )
            if number == 0 and self._assigned.get(shard) != (step, by):
                raise self._broken(
                    f"(shard {shard}, step {step}) counts from worker {by}; the last work on the shard was "
                    f"(step, worker) {self._assigned.get(shard)}"
                )
            found.by.append(by)
            found.at.append(at)
            gradients[shard] = header(shape, part.thetas[at] if pulled is None else pulled, at, shard, step, by)
        latest = OpenRound((Update(named, weight),), tree_sum(gradients) * weight)
        if arrived:
            earlier = part.rounds[part.version]
            latest = OpenRound(earlier.updates + latest.updates, earlier.total + latest.total)
        velocity = velocity_before * shape.momentum + latest.total if shape.momentum else latest.total
        if (part.thetas[part.version - arrived] - velocity).tobytes() != after.tobytes():
            raise self._broken(f"version {version} is not version {version - 1} and the sum of {list(named)}")
        return found, velocity if len(latest.updates) == shape.round_size else velocity_before, latest

    def _check_decision(
        self, number: int, origin: Origin, gradients: Sequence[GradientHeader], told: Provenance
    ) -> None:
        """Check that all servers built a version from the same gradients."""
        if len(self.parts) == 1:
            return
        part = self.parts[number]
        before = part.origins[part.version]
        decision = self._decisions.setdefault(origin, Decision(gradients, before))
        if before != decision.before:
            raise self._broken(f"version {origin.version} follows {before} on server {number}, not {decision.before}")
        names, theirs = ([(c.shard, c.term, c.step) for c in d] for d in (gradients, decision.gradients))
        if names != theirs:
            raise self._broken(f"version {origin.version} is made of {names} on server {number}, elsewhere of {theirs}")
        decision.told[number] = told
        for other, said in decision.told.items():
            if said.by != told.by:
                raise self._broken(
                    f"version {origin.version} has gradients of workers {told.by} on server {number}, and of "
                    f"{said.by} on server {other}"
                )
        # Followers' versions may be later than the coordinator's, because they advance while a worker fetches.
        first = decision.told.get(0, told)
        if any(at < least for said in decision.told.values() for at, least in zip(said.at, first.at, strict=True)):
            raise self._broken(f"version {origin.version} has gradients computed at parts {decision.told}")

    def _unmoved(self, before: Array, after: Array, velocity: Array, weight: float) -> Array:
        # Rounding recovers the integers.
        gradient: Array = np.rint(((before - after) - velocity * self.shape.momentum) / weight)
        return gradient

    def _compare(self, number: int, theta: Array, version: int) -> None:
        mine, undisturbed = self.shape.views(theta), self.shape.views(self._reference[number][version])
        for name in ("at", "count", "chain"):
            if mine[name].tobytes() != undisturbed[name].tobytes():
                raise self._broken(f"{name} of version {version} differs from that of the undisturbed run")

    def validated(self, validations: Sequence[tuple[int, float]], best: int, kept: Sequence[Array]) -> None:
        """Check the versions and losses of all validations of a job that is done, and every part of the best θ.

        A term has one step.
        """
        if self.undisturbed:
            losses = [validation_loss(self.shape, parts) for parts in zip(*self._reference, strict=True)]
            del losses[self.parts[0].version + 1 :]
            expected = list(enumerate(losses))[1:]
            if list(validations) != expected:
                raise self._broken(f"validations {list(validations)}, undisturbed {expected}")
            if best != losses.index(min(losses[1:]), 1):
                raise self._broken(f"version {best} is taken for the best of {expected}")
            for number, theta in enumerate(kept):
                self._compare(number, theta, best)
            return
        found = [part.known.get(theta.tobytes(), (-1, set())) for part, theta in zip(self.parts, kept, strict=True)]
        if len({version for version, _ in found}) > 1 or found[0][0] < best:
            raise self._broken(f"version {best} is the best, kept are the versions {[version for version, _ in found]}")
        if not set.intersection(*(origins for _, origins in found)):
            raise self._broken(f"parts of the best version {best} are kept that were never one: {found}")

    def validated_in_parts(
        self, validations: Sequence[tuple[int, float]], best: int, kept: Sequence[Array], test_loss: float | None
    ) -> None:
        """Check that in each validation all parts scored the same θ, and that the result is the best of these."""
        parts = self.job.data.sites or self.job.data.shards
        versions = [version for version, _ in validations]
        backups = self.most_backups if self.job.data.sites else 0
        # What the parts add to the loss, if no more sites are away than backup workers allow.
        counts = range(parts - backups, parts + 1)
        extras = [sum(some) / n for n in counts for some in combinations([2**part for part in range(parts)], n)]
        losses = {v: validation_loss(self.shape, [part.thetas[v] for part in self.parts]) for v in (*versions, best)}
        tests = [] if test_loss is None else [(best, test_loss)]
        for version, loss in (*validations, *tests):
            if not any(math.isclose(loss, losses[version] + extra) for extra in extras):
                raise self._broken(f"version {version} has the loss {losses[version]}, and the workers found {loss}")
        if versions[-1] != self.parts[0].version or (self.undisturbed and len(versions) != versions[-1]):
            raise self._broken(f"the versions {versions} were validated, of {self.parts[0].version}")
        if not backups and best != min(versions, key=losses.__getitem__):
            raise self._broken(f"version {best} is taken for the best of {losses}")
        if any(theta.tobytes() != part.thetas[best].tobytes() for part, theta in zip(self.parts, kept, strict=True)):
            raise self._broken(f"version {best} is the best, and another θ is kept")

    def final_loss(self, loss: float, result: Sequence[Array]) -> None:
        """Check the loss that a job reports for its result, which has these parts."""
        if not math.isclose(loss, expected := validation_loss(self.shape, result)):
            raise self._broken(f"the result has the loss {expected}, and the job reports {loss}")

    def done(self, job: Job, steps: Sequence[int], losses: Sequence[float]) -> None:
        """Check a job that is done, and its history. `job` has its current length."""
        updates, length = Shape(job).updates, job.train.steps or 0
        final = self.parts[0].version
        for part in self.parts:
            if part.version != final:
                # Without durability, the job does not wait for the last update.
                continue
            clocks, count = part.clocks[final], self.shape.views(part.thetas[final])["count"]
            if updates:
                if (final, np.count_nonzero(count)) != (updates,) * 2:
                    raise self._broken(f"done at version {final} instead of {updates}, with {count}")
            elif set(clocks) != {length}:
                raise self._broken(f"done at clocks {clocks}, every shard has {length} steps")
            elif not self.shape.momentum and not self._missed and not np.all(count[:, :length] == 1):
                raise self._broken(f"not every gradient counts once: {count}")
        if list(steps) != list(range(1, (math.ceil(updates / self.shape.shards) or length) + 1)):
            raise self._broken(f"the history has the steps {list(steps)}")
        if self.undisturbed and list(losses) != self._losses[:length]:
            raise self._broken(f"losses {list(losses)}, undisturbed {self._losses[:length]}")
