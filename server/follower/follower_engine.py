"""The engine of a follower: holds gradients until the coordinator commands the update that they belong to.

Only the coordinator's engine issues leases, accepts gradients and decides. A follower learns of a lease from the
term that a worker sends, and a higher term fences off a lower one. A follower carries out commands in order, so every
server goes through the same versions.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from typing import NamedTuple

from paramserver.server.controller.remote.arrivals import GradientId
from paramserver.server.engine import events as ev
from paramserver.server.engine.events import Code, GradientHeader
from paramserver.server.engine.leases import ShardState
from paramserver.server.engine.state import record_of_shard
from paramserver.snapshots.engine_state import EngineState
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Phase
from paramserver.wire.tensors.sum_tree import Node


class Measure(NamedTuple):
    """Report this server's share of the squared norm of an update's gradient. The update follows as `Apply`."""

    update: ev.Apply


#: A command of the coordinator. Commands are carried out in order. The `.proto` file describes the last three.
Command = ev.Apply | Measure | ev.ChangeSettings | ev.End | ev.Keep | pb.Save | pb.Capture | pb.Check


class Fetch(NamedTuple):
    """A worker waits for θ of `version`."""

    worker: str
    version: int
    #: Increases with every fetch of the worker.
    number: int = 0


class SendParameters(NamedTuple):
    """Send the current θ to a worker."""

    worker: str


Effect = Command | ev.Accept | ev.Refuse | ev.Broken | SendParameters


class FollowerEngine:
    """The state machine of one job on a follower; its leases have terms above `term`."""

    def __init__(self, job: Job, term: int = 0) -> None:
        #: On a follower, the only final phase is `DONE`.
        self.phase = Phase.STATISTICS
        self.reason = ""
        self.version = 0
        self.total_steps = 0
        self.clocks = [0] * job.data.shards
        #: Lowest valid lease term of each shard.
        self._fences = [term + 1] * job.data.shards
        #: The newest unapplied gradient of each subtree. No update refers to an older one. Subtrees may overlap,
        #: because only the coordinator knows which of them it has accepted.
        self._held: dict[Node, GradientHeader] = {}
        #: Workers that wait for a later version.
        self._fetches: dict[str, Fetch] = {}

    @property
    def ended(self) -> bool:
        """Whether the job is over."""
        return self.phase is Phase.DONE

    def state(self) -> EngineState | None:
        """Return what a restart needs; None before the first θ. The coordinator knows the rest."""
        if self.phase not in (Phase.TRAIN, Phase.DONE):
            return None
        return EngineState(
            phase=Phase.TRAIN if self.phase is Phase.TRAIN else Phase.DONE,
            reason=self.reason,
            version=self.version,
            shards=tuple(record_of_shard(ShardState(), clock) for clock in self.clocks),
            total_steps=self.total_steps,
        )

    def restore(self, state: EngineState) -> None:
        """Continue training from `state`; the coordinator says whether the job is over."""
        self.phase = Phase.TRAIN
        self.version = state.version
        self.total_steps = state.total_steps
        self.clocks = [shard.clock for shard in state.shards]

    def prepare(self, total_steps: int) -> None:
        """Expect the first parameters."""
        self.total_steps = total_steps
        self.phase = Phase.INITIALISE

    def start_training(self) -> list[Effect]:
        """Accept gradients, since the first parameters have arrived."""
        self.phase = Phase.TRAIN
        return self._answer_fetches()

    def push(self, header: GradientHeader) -> list[Effect]:
        """Hold a gradient that has arrived, or refuse it."""
        refusal = self.check_gradient(header)
        if refusal is not None:
            return [refusal]
        # A newer computation of the same step replaces the older one. In rounds both have the same bits; otherwise the
        # coordinator names the newer one.
        for shard_header in (header, *header.summed_with):
            self._fences[shard_header.shard] = shard_header.term
        self._held[header.node] = header
        return [ev.Accept(header.shard, header.step)]

    def fetch(self, fetch: Fetch) -> list[Effect]:
        """Answer a worker once θ has the version that it waits for."""
        waiting = self._fetches.get(fetch.worker)
        # A duplicate of an earlier fetch may arrive later.
        if waiting is None or waiting.number <= fetch.number:
            self._fetches[fetch.worker] = fetch
        return self._answer_fetches()

    def leave(self, worker: str) -> None:
        """Forget a worker."""
        self._fetches.pop(worker, None)

    def command(self, command: Command) -> list[Effect]:
        """Carry out a command. If it names a gradient that is not here, `Broken` precedes it."""
        if not self._has_all_gradients(command):
            # The coordinator names only gradients that this server has reported, so waiting would never end.
            return [ev.Broken("a worker has replaced a gradient that was already counted"), command]
        match command:
            case ev.Apply(version, _, gradients):
                self.version = version
                applied = ev.shard_headers(gradients)
                for header in applied:
                    self.clocks[header.shard] = header.step + 1
                if len(applied) > 1:
                    # No gradient outlives its round.
                    self._held.clear()
                else:
                    del self._held[applied[0].node]
            case ev.End(_status, reason):
                self.phase = Phase.DONE
                self.reason = reason
        return [command, *self._answer_fetches()]

    def replay(self, header: GradientHeader) -> None:
        """Hold a gradient of the write-ahead log, which is applied next."""
        self._held[header.node] = header

    def check(self, worker: str, shard: int, term: int, step: int) -> ev.Refuse | None:
        """Return why a message about (shard, step) is refused; None if it is accepted. Changes nothing."""
        if not 0 <= shard < len(self._fences):
            reason = f"shard {shard} does not exist; the job has {len(self._fences)}"
            return ev.Refuse(worker, shard, step, Code.INVALID, reason)
        if self.phase is Phase.DONE:
            return ev.Refuse(worker, shard, step, Code.FENCED, f"the job is over: {self.reason}")
        fence = self._fences[shard]
        clock = self.clocks[shard]
        if term < fence:
            reason = f"the lease on shard {shard} with term {term} has ended; term {fence} is the newest"
            return ev.Refuse(worker, shard, step, Code.FENCED, reason)
        if step < clock:
            reason = f"step {step} of shard {shard} was already counted; step {clock} is expected"
            return ev.Refuse(worker, shard, step, Code.DUPLICATE, reason)
        return None

    def check_gradient(self, header: GradientHeader) -> ev.Refuse | None:
        """Return why a gradient is refused; None if it may be held. Changes nothing."""
        for shard_header in (header, *header.summed_with):
            if (refusal := self.check(header.worker, shard_header.shard, shard_header.term, header.step)) is not None:
                return refusal._replace(shard=header.shard)
        held = self._held.get(header.node)
        if held is not None and held.term == header.term and held.version > header.version:
            # A late copy must not replace the newer gradient, which the coordinator may already have counted.
            reason = f"computed at version {header.version}, but the gradient of version {held.version} has arrived"
            return ev.Refuse(header.worker, header.shard, header.step, Code.DUPLICATE, reason)
        if self.phase is not Phase.TRAIN:
            reason = f"the job is in its {self.phase} phase, not training"
        elif header.version > self.version:
            reason = f"computed at version {header.version}, θ is at version {self.version}"
        else:
            return None
        return ev.Refuse(header.worker, header.shard, header.step, Code.INVALID, reason)

    def _answer_fetches(self) -> list[Effect]:
        """Answer the workers whose version is ready."""
        effects: list[Effect] = []
        if self.phase in (Phase.TRAIN, Phase.DONE):
            for worker in [name for name, fetch in self._fetches.items() if fetch.version <= self.version]:
                del self._fetches[worker]
                effects.append(SendParameters(worker))
        return effects

    def _has_all_gradients(self, command: Command) -> bool:
        """Return whether all gradients that a command names have arrived."""
        if isinstance(command, Measure):
            command = command.update
        if not isinstance(command, ev.Apply):
            return True
        return all(
            header.node in self._held and GradientId.of(header) == GradientId.of(self._held[header.node])
            for header in command.gradients
        )
