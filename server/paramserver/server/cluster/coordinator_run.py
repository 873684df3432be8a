"""The job on the coordinator of several servers: its engine decides for all, and its commands go to the followers.

The engine is the same as on a single server, but its effects can take time because they involve the followers. An event
is handled only after all effects of the previous event are carried out.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

import numpy as np

from paramserver.server.cluster.arrivals import Arrivals, GradientId
from paramserver.server.cluster.follower_client import FollowerClient, fail
from paramserver.server.engine import events as ev
from paramserver.server.job.export import Captured, in_chunks, merged, received, stream
from paramserver.server.job.intake import Received
from paramserver.server.job.run import Run
from paramserver.server.job.worker_session import Session
from paramserver.server.parameters.norms import needs_norm, sum_of_squares
from paramserver.server.parameters.store import Frozen
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotFinite, NotReady, ParamserverError, ProtocolError, StateError
from paramserver.wire.job import Job
from paramserver.wire.layout import Array

T = TypeVar("T")

#: Capture numbers. They are unique across jobs, so that a late reader never gets the θ of another job.
_captures = itertools.count(1)


class CoordinatorRun(Run):
    """A job whose θ is spread over this server and the followers of `clients`."""

    def __init__(
        self,
        job_id: str,
        job: Job,
        sessions: Mapping[str, Session],
        clock: Callable[[], float],
        term: int,
        clients: Sequence[FollowerClient],
        after_event: Callable[[], None],
    ) -> None:
        super().__init__(job_id, job, sessions, clock, term)
        self._clients = clients
        self._after_event = after_event
        #: Actions in order. Each begins when the one before it is complete.
        self._actions: asyncio.Queue[Callable[[], Awaitable[None]]] = asyncio.Queue()
        #: Callers of `between_events` that wait for their turn.
        self._waiting: set[asyncio.Future[Any]] = set()
        #: Set once the connection to a follower is lost. A new run then replaces this one.
        self._lost: ParamserverError | None = None
        self._arrivals = Arrivals[Received](job.server.partitions)
        #: Workers whose pull waits until their earlier pushes have arrived everywhere.
        self._pulls: set[str] = set()
        #: Track the arrival of the first parameters: the event on this server, and the followers that have theirs.
        self._initial: ev.Initialised | None = None
        self._initialised: set[int] = set()
        #: The engine has decided that the job is done, but the servers are still checking the result.
        self._is_ending = False
        #: Whether a tick is queued. The next deadline is unknown until it is handled.
        self.has_queued_tick = False
        #: The newest version of θ that every server can restore.
        self.common: int | None = None

    async def work(self) -> None:
        """Carry out actions until cancelled.

        Raises:
            ParamserverError: if a follower is lost or breaks the protocol.
        """
        while True:
            action = await self._actions.get()
            await action()
            self._after_event()

    def abandon(self, error: ParamserverError) -> None:
        """Stop the run, and fail every waiting caller."""
        self._lost = error
        for waiting in self._waiting:
            fail(waiting, error)

    @property
    def is_given_up(self) -> bool:
        """Whether the job cannot continue even when all servers are back."""
        return isinstance(self._lost, NotReady)

    async def between_events(self, action: Callable[[], Awaitable[T]]) -> T:
        """Run an action between two events and return its result.

        Raises:
            ParamserverError: if the connection to a follower is lost meanwhile.
        """
        if self._lost is not None:
            raise self._lost
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        async def run() -> None:
            if done.done():
                # The caller was cancelled, or has already received an error.
                return
            result = await action()
            if not done.done():
                done.set_result(result)

        self._waiting.add(done)
        self._actions.put_nowait(run)
        try:
            return await done
        finally:
            self._waiting.discard(done)

    async def until_handled(self) -> None:
        """Wait until every event that was fed is handled."""

        async def nothing() -> None:
            pass

        await self.between_events(nothing)

    async def make_room(self) -> None:
        """Send no more commands, because the next job needs the followers.

        Raises:
            ParamserverError: if the connection to a follower is lost.
        """

        async def give_up() -> None:
            self.abandon(NotReady(f"job {self.job_id} has made room for the next one"))

        with suppress(NotReady):
            await self.between_events(give_up)

    def check(self) -> None:
        """Check the connections to the followers.

        Raises:
            ParamserverError: if a connection is lost. All servers then roll back to a common version.
        """
        if self._lost is not None:
            raise self._lost
        for client in self._clients:
            if client.broken.done():
                client.broken.result()

    @property
    def phase(self) -> str:
        """The phase for clients, see `Run.phase`."""
        return "train" if self._is_ending else super().phase

    @property
    def is_initialised(self) -> bool:
        """Whether all servers have parameters."""
        return super().is_initialised and len(self._initialised) == len(self._clients)

    async def capture(self, best: bool = False) -> Captured:
        """Return the current θ of all servers; with `best`, the best θ if there is one."""

        async def copy() -> tuple[int, Frozen]:
            assert self.store is not None
            number = next(_captures)
            is_best = best and self.engine.validation.state.best_version > 0
            await self._command(pb.FollowRequest(capture=pb.Capture(number=number, best=is_best)))
            return number, self.store.frozen(is_best)

        number, own = await self.between_events(copy)
        # All parts are requested at once, since followers keep copies only for a while.
        theta = [client.read(number) for client in self._clients]
        tables = []
        for table, contents in enumerate(own.tables.values()):
            theirs = [received(client.read(number, table), contents) for client in self._clients]
            tables.append(merged([stream(contents), *theirs]))
        return Captured(own.version, _joined(own.theta, theta), tables)

    @property
    def table_rows(self) -> dict[str, int]:
        """Number of rows of each table, summed over all servers. The followers' counts date from their last beat."""
        rows = Counter(super().table_rows)
        for client in self._clients:
            rows.update(dict(zip(rows, client.beat.table_rows, strict=False)))
        return rows

    def feed(self, event: ev.Event) -> None:
        """Queue an event."""
        match event:
            case ev.Left(worker):
                # A worker that rejoins under the same name will pull again.
                self._pulls.discard(worker)
            case ev.Pulled(worker) if self._waits_for(worker):
                # A pull abandons all assignments that were not pushed before it, so earlier pushes must count first.
                self._pulls.add(worker)
                return
            case ev.Initialised():
                self._initial = event
                self._check_initialised()
                return
            case ev.Pushed((header,)):
                self._actions.put_nowait(partial(self._refuse, header))
                return
            case ev.Tick():
                self.has_queued_tick = True
        self._actions.put_nowait(partial(self._handle, event))

    async def _handle(self, event: ev.Event) -> None:
        if isinstance(event, ev.Tick):
            self.has_queued_tick = False
        self._now, was_over = self._clock(), self.engine.ended
        try:
            follow_up: ev.Event | None = None
            effects = self.engine.handle(event, self._now)
            self._is_ending = self.engine.phase == "done" and not was_over
            for effect in effects:
                follow_up = await self._carry_out_everywhere(effect) or follow_up
                if isinstance(follow_up, ev.Broken):
                    # Skip the remaining effects, which may depend on the one that failed.
                    break
        except ParamserverError:
            # A follower's error.
            raise
        except Exception as error:
            follow_up = self._failure(error, was_over)
        if follow_up is not None:
            await self._handle(follow_up)
        self._is_ending = False

    def confirm_end(self) -> None:
        """Check the result of a restored job again, on all servers."""

        async def confirm() -> None:
            event = await self._carry_out_everywhere(ev.End("done", self.engine.reason))
            if event is not None:
                await self._handle(event)
            self._is_ending = False

        if self.engine.phase == "done":
            self._is_ending = True
            self._actions.put_nowait(confirm)

    async def _refuse(self, c: ev.GradientHeader) -> None:
        """Refuse a gradient before it is complete."""
        if self.engine.check_gradient(c) is not None:
            await self._handle(ev.Pushed((c,)))
            return
        reason = f"step {c.step} of shard {c.shard} came before it was expected: compute it again"
        self._carry_out(ev.Refuse(c.worker, c.shard, c.step, ev.Code.STALE, reason))

    def count(self, received: Sequence[Received], pull: bool) -> None:
        """Let the engine decide on complete gradients once the followers have them too."""
        for each in received:
            header, name = each.header, GradientId.of(each.header)
            if self._arrivals.is_complete(name):
                # A duplicate of one that the engine is about to decide on.
                continue
            if self.engine.check_gradient(header) is None:
                self._decide_if_complete(self._arrivals.arrived(header, each))
            else:
                self._forget(name.shard, name.term, name.step)
                self.feed(ev.Pushed((header,)))
        if pull:
            self.feed(ev.Pulled(received[0].header.worker))

    def _decide_if_complete(self, complete: Received | None) -> None:
        if complete is not None:
            self._actions.put_nowait(partial(self._decide, complete))
            self._release_pulls()

    async def _decide(self, received: Received) -> None:
        """Let the engine decide on a gradient that all servers have."""
        header = received.header
        self._received[header.shard, header.step] = received
        await self._handle(ev.Pushed((header,)))
        self._received.clear()
        self._arrivals.decided(header)

    def _waits_for(self, worker: str) -> bool:
        is_initial = self._initial is not None and self._initial.worker == worker
        return is_initial or self._arrivals.is_waited_for(worker)

    def _release_pulls(self, *workers: str) -> None:
        """Queue the waiting pulls of `workers`, and of all workers whose pushes have arrived everywhere."""
        # With many workers, checking all waiting pulls would take longer than the rest of the round.
        for worker in sorted(self._pulls & {*workers, *self._arrivals.take_released()}):
            if not self._waits_for(worker):
                self._pulls.discard(worker)
                self._actions.put_nowait(partial(self._handle, ev.Pulled(worker)))

    def _check_initialised(self) -> None:
        if self._initial is not None and len(self._initialised) == len(self._clients):
            event, self._initial = self._initial, None
            self._actions.put_nowait(partial(self._handle, event))
            self._release_pulls(event.worker)

    def take_report(self, client: FollowerClient, report: pb.FollowResponse) -> None:
        """Handle a report of a follower.

        Raises:
            ProtocolError: if the kind of report is not allowed.
        """
        match report.WhichOneof("kind"):
            case "held":
                held = report.held
                shards = self.engine.shards
                name = GradientId(held.shard, held.term, held.step, held.version)
                if held.shard >= len(shards) or held.term != shards[held.shard].term:
                    return
                # Ignore a gradient that was refused here, for example because its round closed without it.
                if held.step >= self.engine.clocks[held.shard] or self._arrivals.is_here(name):
                    self._decide_if_complete(self._arrivals.reported(name, client.partition))
            case "logged":
                # There is no log while the servers roll back to an earlier version.
                if self.wal is not None:
                    self.wal.reported(client.partition, report.logged.safe, report.logged.error)
            case "initialised":
                self._initialised.add(client.partition)
                self._check_initialised()
            case "bad":
                bad = report.bad
                if bad.shard < len(self.engine.shards):
                    self._forget(bad.shard, self.engine.shards[bad.shard].term, bad.step)
                self.feed(ev.Misbehaved(bad.worker, bad.shard, bad.step, f"{client.name}: {bad.reason}"))
            case "broken":
                self.feed(ev.Broken(f"{client.name}: {report.broken.reason}"))
            case other:
                raise ProtocolError(f"{client.name} sent {other or 'an empty report'}, which is not allowed here")

    def _forget(self, shard: int, term: int, step: int | None = None) -> None:
        """Stop waiting for a shard's gradients with lease terms up to `term`; with `step`, only for that step."""
        self._arrivals.forget(shard, term, step)
        self._release_pulls()

    async def _carry_out_everywhere(self, effect: ev.Effect) -> ev.Event | None:
        match effect:
            case ev.Apply():
                effect = await self._apply_on_followers(effect)
            case ev.CombineStats():
                broken = self._carry_out(effect)
                if broken is None:
                    prepare = pb.Prepare(total_steps=self.engine.total_steps)
                    await self._ask_all("prepared", pb.FollowRequest(prepare=prepare))
                return broken
            case ev.Keep(version):
                await self._command(pb.FollowRequest(keep=pb.Keep(version=version)))
            case ev.SwitchPolicy(train):
                await self._command(pb.FollowRequest(restage=pb.Restage(train_json=train.to_json())))
                if self.wal is not None:
                    self.wal.pause()
            case ev.End(status, reason):
                if status == "done":
                    for answer in await self._ask_all("checked", pb.FollowRequest(check=pb.Check())):
                        if answer.checked.fault:
                            return ev.Unusable(answer.checked.fault, NotFinite.__name__)
                await self._command(pb.FollowRequest(over=pb.Over(reason=reason)))
            case ev.Revoke(worker, shard, term):
                if self._initial is not None and (self._initial.shard, self._initial.term) == (shard, term):
                    # Followers may never get their part of these parameters.
                    self._initial = None
                    self._release_pulls(worker)
                self._forget(shard, term)
        return self._carry_out(effect)

    async def _ask_all(self, kind: str, command: pb.FollowRequest) -> list[pb.FollowResponse]:
        return await asyncio.gather(*(client.ask(kind, command) for client in self._clients))

    async def _command(self, command: pb.FollowRequest) -> None:
        for client in self._clients:
            await client.send(command)

    async def _apply_on_followers(self, update: ev.Apply) -> ev.Apply:
        """Send an update to the followers; return it with the squared norm, if this server needs that to apply it."""
        command = pb.Apply(version=update.version, step=update.step)
        for c in update.gradients:
            command.gradients.add(shard=c.shard, term=c.term, step=c.step, version=c.version, samples=c.samples)
        if self._clients and needs_norm(self.job):
            command.squares = await self._sum_of_squares(command, update.gradients)
            update = update._replace(squares=command.squares)
        await self._command(pb.FollowRequest(apply=command))
        return update

    async def _sum_of_squares(self, command: pb.Apply, gradients: Sequence[ev.GradientHeader]) -> float:
        """Return the squared norm of an update's gradient over all servers, bit-identical to a single server's."""
        assert self.store is not None
        request = pb.FollowRequest(sum_up=pb.SumUp(apply=command))
        answers = [await client.begin_to_ask("sums", request) for client in self._clients]
        own, rows = self.store.measure(gradients)
        parts = [own]
        for answer in answers:
            sums = (await answer).sums
            parts.append(np.frombuffer(sums.values, own.dtype))
            rows += sums.rows
        return sum_of_squares(self.store.layout, parts, rows, self.store.updater.averaged)

    async def begin_on_followers(self, version: int | None = None) -> None:
        """Begin the job on the followers, or roll them back to `version`.

        Raises:
            StateError: if a follower cannot do so.
        """
        # The followers' snapshots may have an older policy, and do not know whether the job is over.
        begin = pb.Begin(
            job_id=self.job_id,
            job_json=self.submitted.to_json(),
            version=version,
            term=self.engine.term,
            train_json=self.job.train.to_json(),
        )
        reports = await self._ask_all("begun", pb.FollowRequest(begin=begin))
        for client, report in zip(self._clients, reports, strict=True):
            if report.begun.error:
                raise StateError(f"{client.name}: {report.begun.error}")
        if version is None:
            return
        self.common = version
        if any(report.begun.best != self.engine.validation.state.best_version for report in reports):
            # The servers restored snapshots of different versions, so their parts of the best θ do not match.
            self.engine.validation.forget_best()
        if self.engine.ended:
            await self._command(pb.FollowRequest(over=pb.Over(reason=self.engine.reason)))
        self._initialised = {client.partition for client in self._clients}

    async def save_on_followers(self) -> list[asyncio.Future[pb.FollowResponse]]:
        """Tell the followers to write a snapshot of the current θ; return futures for their answers."""
        command = pb.FollowRequest(save=pb.Save(common=self.common))
        return [await client.begin_to_ask("saved", command) for client in self._clients]


async def _joined(own: Array, others: Sequence[AsyncIterator[pb.ReadResponse]]) -> AsyncIterator[memoryview]:
    async for piece in in_chunks(own):
        yield piece
    for replies in others:
        async for reply in replies:
            yield memoryview(reply.payload)
