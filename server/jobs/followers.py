"""The connections from the coordinator to the other servers. With one server there are none, and none is ever lost.

If a server is lost, the coordinator disconnects the workers and starts over: all servers roll back to the newest
version that they can all restore. So recovery works the same way, whichever server died.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Protocol

from paramserver.server.controller.controller import Controller
from paramserver.server.controller.remote.remote_partition import RemotePartition
from paramserver.server.controller.running_job import RunningJob
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobError, NotReady, ParamserverError, StateError, Unreachable
from paramserver.wire.tensors.partitions import Place, partition_layouts

log = logging.getLogger(__name__)

FIRST_PAUSE_S = 0.05
LONGEST_PAUSE_S = 1.0


class Coordinator(Protocol):
    """The methods of the `JobManager` that `Followers` calls."""

    async def roll_back(self, followings: Sequence[pb.Following]) -> None:
        """Bring all servers to one version, given what the followers can restore."""

    def suspend(self, error: ParamserverError) -> None:
        """Stop training, because a follower is lost."""

    def on_follower_report(self, remote: RemotePartition, report: pb.FollowResponse) -> None:
        """Handle a report of a follower."""


class Followers:
    """Keeps a `RemotePartition` open to each address, in the order of the partitions."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self._addresses = addresses
        #: The connections to the followers. They are replaced with every attempt to connect.
        self.remotes: list[RemotePartition] = []
        #: A random id of the current attempt to connect, which the followers get in `Lead`.
        self.cluster = b""
        #: All servers are connected and at one version, so workers may join.
        self.is_open = not addresses
        self._opened = asyncio.Event()
        self.why_not_open = "the other servers have not been reached yet"

    def check(self) -> None:
        """Raise `Unreachable` while a follower is missing."""
        if not self.is_open:
            raise Unreachable(self.why_not_open)

    async def wait_briefly(self) -> None:
        """Wait until all followers are connected, but only for a few attempts."""
        with suppress(TimeoutError):
            async with asyncio.timeout(5 * LONGEST_PAUSE_S):
                await self._opened.wait()

    async def lead(self, coordinator: Coordinator, changed: Callable[[], None]) -> None:
        """Connect to the followers, and again whenever one is lost, until cancelled; call `changed` after each."""
        pause_s = FIRST_PAUSE_S
        logged_reason = ""
        while True:
            began = time.monotonic()
            try:
                await self._lead_once(coordinator, changed)
            except ParamserverError as error:
                self.why_not_open = str(error)
            pause_s = FIRST_PAUSE_S if time.monotonic() - began > LONGEST_PAUSE_S else min(2 * pause_s, LONGEST_PAUSE_S)
            if self.why_not_open != logged_reason:
                logged_reason = self.why_not_open
                log.warning("%s; trying to reach all servers again", logged_reason)
            changed()
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.0))

    async def _lead_once(self, coordinator: Coordinator, changed: Callable[[], None]) -> None:
        """Lead the followers until one is lost."""
        lost: ParamserverError = Unreachable("the server is shutting down")
        try:
            if not self.is_open:
                await self._connect(coordinator)
                changed()
            never = asyncio.get_running_loop().create_future()
            await asyncio.gather(never, *(asyncio.shield(remote.broken) for remote in self.remotes))
        except ParamserverError as error:
            lost = Unreachable(str(error))
            raise
        finally:
            self.is_open = False
            self._opened.clear()
            coordinator.suspend(lost)
            for remote in self.remotes:
                await remote.close()

    async def _connect(self, coordinator: Coordinator) -> None:
        self.cluster = os.urandom(8)
        partitions = len(self._addresses) + 1
        self.remotes = [
            RemotePartition(address, number, partitions, coordinator.on_follower_report)
            for number, address in enumerate(self._addresses, start=1)
        ]
        await coordinator.roll_back(await asyncio.gather(*(remote.open(self.cluster) for remote in self.remotes)))
        self.is_open = True
        self._opened.set()
        log.info("leads %s", ", ".join(remote.name for remote in self.remotes))

    async def move_to(
        self,
        job: RunningJob,
        previous: RunningJob | None,
        sent: Sequence[Snapshot],
        keeps: Mapping[str, bool],
        max_state_bytes: int,
    ) -> None:
        """Let the followers leave the previous job and begin the next; for the errors, see `begin_on_remotes`.

        Args:
            sent: the snapshots of all servers; empty if the job is new, or the followers have its state.
        """
        if isinstance(previous, Controller):
            # Otherwise a reader of the previous job would get the new job's θ from the followers.
            await release_remotes(previous)
        if isinstance(job, Controller):
            source = pb.Begin.SOURCE_UNSPECIFIED
            if sent and job.store is not None:
                source = pb.Begin.SOURCE_SENT
                for remote, snapshot in zip(job.remotes, sent[1:], strict=True):
                    await remote.send_snapshot(snapshot)
            elif job.store is not None and previous is not None and previous.engine.phase != "failed":
                source = pb.Begin.SOURCE_MEMORY
            version = None if job.store is None else job.engine.version
            try:
                await begin_on_remotes(job, keeps, max_state_bytes, version, source)
            except (JobError, StateError) as error:
                if previous is not None and (isinstance(error, JobError) or not previous.engine.ended):
                    self.reconnect(error)
                raise
        self.check()

    def reconnect(self, error: ParamserverError) -> None:
        """Give up the connections, so that all servers return to their last common version."""
        for remote in self.remotes:
            remote.disconnect(error)

    def describe_missing(self, job_id: str, reaches: Sequence[Sequence[tuple[int, int]]]) -> str:
        """Explain which servers lack the state of a job, and what to do; for `reaches` see `newest_common`."""
        if not any(reaches):
            return f"no server has a snapshot of job {job_id}"
        names = [str(Place(0, len(reaches))), *(remote.name for remote in self.remotes)]
        available = [
            f"{name} has version {max(ranges)[1]}" for name, ranges in zip(names, reaches, strict=True) if ranges
        ]
        lacking = [name for name, ranges in zip(names, reaches, strict=True) if not ranges]
        have = "has" if len(lacking) == 1 else "have"
        fault = (
            f"{' and '.join(lacking)} {have} no readable state of job {job_id}"
            if lacking
            else f"job {job_id} cannot continue"
        )
        return (
            f"{fault}, while {', '.join(available)}; nothing was deleted: start every server with its own state "
            "directory (--state), or, to give the job up, start the coordinator with an empty one and submit the job "
            "again"
        )

    def describe_left_over(self, followings: Sequence[pb.Following]) -> str:
        """Describe the job that followers keep while this server has none; empty if they have none either."""
        for remote, following in zip(self.remotes, followings, strict=True):
            if following.versions:
                warning = (
                    f"the coordinator has no job, but {remote.name} keeps version {max(following.reaches)} of job "
                    f"{following.job_id}: to continue it, start the coordinator with its own state directory "
                    "(--state); the next job replaces it"
                )
                log.warning("%s", warning)
                return warning
        return ""

    def describe(self, controller: RunningJob | None, local: pb.PartitionStatus) -> list[pb.PartitionStatus]:
        """Describe all servers, given the traffic of this one; nothing if it is the only one."""
        local.state = "ready" if self.is_open else self.why_not_open
        local.ready = self.is_open
        statuses = [local] if self._addresses else []
        for remote in self.remotes:
            statuses.append(
                pb.PartitionStatus(
                    partition=remote.partition,
                    address=remote.address,
                    state="ready" if self.is_open else remote.state,
                    ready=self.is_open,
                    version=remote.last_heartbeat.version,
                    bytes_received=remote.last_heartbeat.bytes_received,
                    bytes_sent=remote.last_heartbeat.bytes_sent,
                )
            )
        if isinstance(controller, Controller) and controller.store is not None:
            for status, part in zip(
                statuses, partition_layouts(controller.store.layout.whole, controller.job), strict=False
            ):
                status.start = part.start
                status.elements = part.size
        return statuses


async def release_remotes(controller: Controller) -> None:
    """Stop a job from sending commands to the followers, because the next job needs them.

    Raises:
        ParamserverError: if a follower is lost.
    """
    if controller.remotes:
        released = NotReady(f"job {controller.job_id} has made room for the next one")
        with suppress(NotReady):
            await controller.inbox.between_events(lambda: controller.inbox.close(released))


async def begin_on_remotes(
    controller: Controller,
    keeps: Mapping[str, bool],
    max_state_bytes: int,
    version: int | None = None,
    source: pb.Begin.Source = pb.Begin.SOURCE_UNSPECIFIED,
) -> None:
    """Begin a job on its remote partitions, from the start or from a version; for the arguments see `Begin`.

    Raises:
        JobError: if a follower refuses the job or its snapshot.
        StateError: if a follower cannot read or write its state.
        Unreachable: if one is lost.
    """
    engine = controller.engine
    best = engine.validation.state.best_version
    # The followers' snapshots may have an older policy, and do not know whether the job is over.
    begin = pb.Begin(
        job_id=controller.job_id,
        job_json=controller.submitted.to_json(),
        version=version,
        term=engine.term,
        train_json=controller.job.train.to_json(),
        source=source,
        total_steps=engine.total_steps,
        best=best,
        owner=controller.owner,
        keeps=keeps,
        most_state_bytes=max_state_bytes,
    )
    answers = [remote.ask("begun", pb.FollowRequest(begin=begin)) for remote in controller.remotes]
    reports = [(await answer).begun for answer in answers]
    for remote, begun in zip(controller.remotes, reports, strict=True):
        if begun.error:
            error_class = JobError if begun.is_invalid else StateError
            raise error_class(f"{remote.name}: {begun.error}")
        if begun.best != best:
            # The servers restored snapshots of different versions, so their parts of the best θ do not match.
            engine.validation.forget_best()
        if engine.ended:
            remote.end(engine.reason)
