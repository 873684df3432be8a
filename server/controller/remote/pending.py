"""Holds a gradient, or the first parameters, back from the engine until every server has its part."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from paramserver.server.controller.inbox import CompletePush, Inbox
from paramserver.server.controller.remote.arrivals import Arrivals, GradientId
from paramserver.server.controller.remote.remote_partition import RemotePartition
from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.line_search import has_settled
from paramserver.server.partition.intake import Discarded, Received
from paramserver.server.partition.partition import Partition
from paramserver.server.storage.wal import WriteAheadLog
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError
from paramserver.wire.job.states import Phase


class PendingTensors:
    """Tracks what has arrived on this server but not yet on all the others, and handles their reports.

    A worker's pull waits here until its earlier pushes are complete, because it would otherwise cancel them.

    Args:
        inbox: receives each event once it is complete.
        feed: `Controller.feed`.
    """

    def __init__(
        self,
        engine: Engine,
        partition: Partition,
        remotes: Sequence[RemotePartition],
        inbox: Inbox,
        feed: Callable[[ev.Event | Discarded], None],
    ) -> None:
        self._engine = engine
        self._partition = partition
        self._inbox = inbox
        self._feed = feed
        self._arrivals = Arrivals[Received](1 + len(remotes))
        #: The workers whose pulls are held back.
        self._held_pulls: set[str] = set()
        #: What each remote partition has last reported of the first parameters.
        self._remote_initials = {remote.partition: pb.Initialised() for remote in remotes}
        #: Set while the first parameters have arrived here, but not everywhere.
        self._initial: ev.Initialised | None = None

    @property
    def uninitialised(self) -> bool:
        """Whether a remote partition lacks the first parameters that this server has, or has another worker's."""
        return any(each.term != self._partition.initial_term for each in self._remote_initials.values())

    def add_gradients(self, worker: str, gradients: Sequence[Received], pulls: bool) -> None:
        """Note that gradients have arrived here, and pass on those that all other servers have reported."""
        complete = []
        for gradient in gradients:
            header = gradient.header
            if self._arrivals.arrived(header, gradient) is not None:
                complete.append(gradient)
            elif self._arrivals.is_here(GradientId.of(header)) and self._engine.check_gradient(header) is not None:
                self._forget(header.shard, header.term, header.step)
                self._feed(Discarded(header))
        if pulls and self.hold_pull(worker):
            pulls = False
        if complete:
            self._pass_on(CompletePush(complete, pulls))
            if self._held_pulls:
                self._release_pulls()
        elif pulls:
            self._feed(ev.Pulled(worker))

    def _pass_on(self, push: CompletePush) -> None:
        def mark_decided() -> None:
            for gradient in push.gradients:
                self._arrivals.decided(gradient.header)

        self._inbox.put(push, then=mark_decided)

    def add_initial(self, event: ev.Initialised) -> None:
        """Note that the first parameters have arrived here, and pass them on once all servers have theirs."""
        self._initial = event
        self._start_if_initialised()

    def _start_if_initialised(self) -> None:
        if self._initial is None or self.uninitialised:
            return
        event = self._initial
        self._initial = None
        store = self._partition.store
        digests = {each.layout_digest for each in self._remote_initials.values()}
        if store is not None and digests - {store.layout_digest}:
            store.is_whole = False
            self._feed(ev.Broken("the servers have received different models: give all workers the same", "model"))
        self._inbox.put(event)
        self._release_pulls(event.worker)

    def on_report(self, remote: RemotePartition, report: pb.FollowResponse, wal: WriteAheadLog | None) -> None:
        """Handle another server's report of what it has received, logged or refused, or of its failure.

        Raises:
            ProtocolError: if the kind of report is not allowed.
        """
        match report.WhichOneof("kind"):
            case "held":
                self._on_held(remote, report.held)
            case "sampled":
                sample = report.sampled
                self._feed(ev.Sampled(remote.partition, sample.version, sample.gradient, sample.theta))
            case "logged":
                # There is no log while the servers roll back to an earlier version.
                if wal is not None:
                    wal.on_follower_progress(remote.partition, report.logged.safe, report.logged.error)
            case "initialised" if self._engine.phase is Phase.TRAIN:
                # Training begins only once every server has reported the parameters of the last worker that was asked.
                if self._partition.store is not None:
                    self._partition.store.is_whole = False
                self._feed(ev.Broken(f"{remote.name}: a worker has replaced the first parameters without being asked"))
            case "initialised":
                self._remote_initials[remote.partition] = report.initialised
                self._start_if_initialised()
            case "bad":
                bad = report.bad
                if bad.shard < len(self._engine.shards):
                    self._forget(bad.shard, self._engine.shards[bad.shard].term, bad.step)
                # Followers are not told a line search's final version, so they wrongly report it as an error.
                if not has_settled(self._engine):
                    self._feed(ev.Misbehaved(bad.worker, bad.shard, bad.step, f"{remote.name}: {bad.reason}"))
            case "broken":
                # If the job is done, the check of its result finds the failure.
                if self._engine.phase is not Phase.DONE:
                    if self._partition.store is not None:
                        self._partition.store.is_whole = False
                    self._feed(ev.Unusable(f"{remote.name}: {report.broken.reason}"))
            case other:
                raise ProtocolError(f"{remote.name} sent {other or 'an empty report'}, which is not allowed here")

    def _on_held(self, remote: RemotePartition, held: pb.Held) -> None:
        engine = self._engine
        terms = [held.term, *held.rest_terms]
        shards = engine.shards[held.shard : held.shard + len(terms)]
        if any(term > shard.term for term, shard in zip(terms, shards, strict=False)):
            # Fail the job: having seen this term, the follower would fence off the shard's real holder.
            reason = f"{remote.name}: a worker used a lease that it was never granted. Remove it and resume"
            self._feed(ev.Broken(reason))
        if not shards or held.term != shards[0].term:
            return
        gradient_id = GradientId(held.shard, held.term, held.step, held.version, len(held.rest_terms))
        is_stale = engine.policy.is_too_old(engine.version - held.version)
        is_late = is_stale or held.step < engine.clocks[held.shard]
        if is_late and not self._arrivals.is_here(gradient_id):
            # Ignore the report: this server refuses the gradient anyway, for example because its round has closed.
            return
        if (gradient := self._arrivals.reported(gradient_id, remote.partition)) is not None:
            self._pass_on(CompletePush([gradient], pulls=False))
            self._release_pulls()

    def on_revoke(self, revoke: ev.Revoke) -> None:
        """Stop waiting for what was sent under a lease that has ended. The other servers may never get it."""
        if self._initial is not None and (self._initial.shard, self._initial.term) == (revoke.shard, revoke.term):
            self._initial = None
            self._release_pulls(revoke.worker)
        self._forget(revoke.shard, revoke.term)

    def _forget(self, shard: int, term: int, step: int | None = None) -> None:
        """Stop waiting for a shard's gradients with lease terms up to `term`; with `step`, only for that step."""
        self._arrivals.forget(shard, term, step)
        self._release_pulls()

    def hold_pull(self, worker: str) -> bool:
        """Hold a worker's pull back if something that it has sent is incomplete; return whether it is held."""
        if not self._has_pending(worker):
            return False
        self._held_pulls.add(worker)
        return True

    def drop_pull(self, worker: str) -> None:
        """Forget the pull of a worker that has left. If it joins again, it also pulls again."""
        self._held_pulls.discard(worker)

    def _has_pending(self, worker: str) -> bool:
        return self._arrivals.is_waited_for(worker) or (self._initial is not None and self._initial.worker == worker)

    def _release_pulls(self, *workers: str) -> None:
        """Pass on the held pulls of `workers`, and of all workers whose pushes have just become complete."""
        # Check only the affected workers. In a large job, scanning every held pull would dominate the round.
        for worker in sorted(self._held_pulls & {*workers, *self._arrivals.pop_released()}):
            if worker in self._held_pulls and not self._has_pending(worker):
                self._held_pulls.discard(worker)
                self._feed(ev.Pulled(worker))
