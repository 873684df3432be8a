"""The connections from the coordinator to the other servers. With one server there are none, and none is ever lost.

If a server is lost, the coordinator disconnects the workers and starts over: all servers roll back to the newest
version that they can all restore. So recovery works the same way, whichever server died.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import random
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Protocol

from paramserver.server.controller.controller import Controller
from paramserver.server.controller.remote.remote_partition import RemotePartition
from paramserver.server.controller.running_job import RunningJob, has_valid_state
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobError, NotReady, ParamserverError, StateError, Unreachable
from paramserver.wire.logs import OUTAGE_LOG_DELAY_S
from paramserver.wire.tensors.partitions import Place, partition_layouts

log = logging.getLogger(__name__)

MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 1.0


class Coordinator(Protocol):
    """The methods of the `JobManager` that `Followers` calls."""

    async def roll_back(self, follower_states: Sequence[pb.Following]) -> None:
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
        self.cluster_id = b""
        #: All servers are connected and at one version, so workers may join.
        self.all_connected = not addresses
        self._connected_event = asyncio.Event()
        self.why_not_connected = "the other servers have not been reached yet"
        #: When the current outage began, and the last warning about it.
        self._missing_since = time.monotonic()
        self._logged_reason = ""

    def check(self) -> None:
        """Raise `Unreachable` while a follower is missing."""
        if not self.all_connected:
            raise Unreachable(self.why_not_connected)

    async def wait_briefly(self) -> None:
        """Wait until all followers are connected, but only for a few attempts."""
        with suppress(TimeoutError):
            async with asyncio.timeout(5 * MAX_BACKOFF_S):
                await self._connected_event.wait()

    async def lead(self, coordinator: Coordinator, on_change: Callable[[], None]) -> None:
        """Connect to the followers, and again whenever one is lost, until cancelled; call `on_change` after each."""
        task = asyncio.current_task()
        assert task is not None
        backoff_s = MIN_BACKOFF_S
        if not self.all_connected:
            log.info("waiting for the other servers at %s", ", ".join(self._addresses))
        while True:
            began = time.monotonic()
            try:
                await self._lead_once(coordinator, on_change)
            except ParamserverError as error:
                self.why_not_connected = str(error)
            if task.cancelling():
                # `gather` has raised the error of a follower that was lost at the same moment, not the cancellation.
                raise asyncio.CancelledError
            backoff_s = MIN_BACKOFF_S if time.monotonic() - began > MAX_BACKOFF_S else min(2 * backoff_s, MAX_BACKOFF_S)
            is_lasting = time.monotonic() >= self._missing_since + OUTAGE_LOG_DELAY_S
            if is_lasting and self.why_not_connected != self._logged_reason:
                self._logged_reason = self.why_not_connected
                log.warning("%s; trying to reach all servers again", self._logged_reason)
            on_change()
            await asyncio.sleep(backoff_s * random.uniform(0.5, 1.0))

    async def _lead_once(self, coordinator: Coordinator, on_change: Callable[[], None]) -> None:
        """Lead the followers until one is lost."""
        lost: ParamserverError = Unreachable("the server is shutting down")
        try:
            if not self.all_connected:
                await self._connect(coordinator)
                on_change()
            never = asyncio.get_running_loop().create_future()
            await asyncio.gather(never, *(asyncio.shield(remote.broken) for remote in self.remotes))
        except ParamserverError as error:
            lost = Unreachable(str(error))
            if self.all_connected:
                self._missing_since = time.monotonic()
                self._logged_reason = ""
                log.info("waiting for the other servers: %s", error)
            raise
        finally:
            self.all_connected = False
            self._connected_event.clear()
            coordinator.suspend(lost)
            for remote in self.remotes:
                await remote.close()

    async def _connect(self, coordinator: Coordinator) -> None:
        self.cluster_id = os.urandom(8)
        partitions = len(self._addresses) + 1
        self.remotes = [
            RemotePartition(address, number, partitions, coordinator.on_follower_report)
            for number, address in enumerate(self._addresses, start=1)
        ]
        await coordinator.roll_back(await asyncio.gather(*(remote.open(self.cluster_id) for remote in self.remotes)))
        self.all_connected = True
        self._connected_event.set()
        log.info("leads %s", ", ".join(remote.name for remote in self.remotes))

    async def move_to(
        self,
        controller: RunningJob,
        previous: RunningJob | None,
        uploaded_snapshots: Sequence[Snapshot],
        retention_by_job: Mapping[str, bool],
        max_state_bytes: int,
    ) -> None:
        """Let the followers leave the previous job and begin the next; for the errors, see `begin_on_remotes`.

        Args:
            uploaded_snapshots: the snapshots of all servers; empty if the job is new, or the followers have its state.
        """
        if isinstance(previous, Controller):
            # Detach the previous job from the followers, or its readers would get the new job's θ.
            await release_remotes(previous)
        if isinstance(controller, Controller):
            source = pb.Begin.SOURCE_UNSPECIFIED
            if uploaded_snapshots and controller.store is not None:
                source = pb.Begin.SOURCE_SENT
                await self._send_snapshots(controller.remotes, uploaded_snapshots[1:])
            elif controller.store is not None and previous is not None and has_valid_state(previous):
                source = pb.Begin.SOURCE_MEMORY
            version = None if controller.store is None else controller.engine.version
            try:
                await begin_on_remotes(controller, retention_by_job, max_state_bytes, version, source)
            except (JobError, StateError) as error:
                if previous is not None and (isinstance(error, JobError) or not previous.engine.ended):
                    self.reconnect(error)
                raise
        self.check()

    async def _send_snapshots(self, remotes: Sequence[RemotePartition], snapshots: Sequence[Snapshot]) -> None:
        try:
            for remote, snapshot in zip(remotes, snapshots, strict=True):
                await remote.send_snapshot(snapshot)
        except StateError as error:
            # Reconnect, so that the followers discard what they have received.
            self.reconnect(error)
            raise

    def reconnect(self, error: ParamserverError) -> None:
        """Drop the connections, so that all servers roll back to their last common version."""
        for remote in self.remotes:
            remote.disconnect(error)

    def describe_missing(self, job_id: str, ranges_by_server: Sequence[Sequence[tuple[int, int]]]) -> str:
        """Explain which servers lack a job's state and what to do, given each server's restorable versions."""
        if not any(ranges_by_server):
            return f"no server has a snapshot of job {job_id}"
        names = [str(Place(0, len(ranges_by_server))), *(remote.name for remote in self.remotes)]
        available = [
            f"{name} has version {max(ranges)[1]}"
            for name, ranges in zip(names, ranges_by_server, strict=True)
            if ranges
        ]
        lacking = [name for name, ranges in zip(names, ranges_by_server, strict=True) if not ranges]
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

    def describe_orphaned_job(self, follower_states: Sequence[pb.Following]) -> str:
        """Describe the job that followers keep while this server has none; empty if they have none either."""
        for remote, follower_state in zip(self.remotes, follower_states, strict=True):
            if follower_state.versions:
                warning = (
                    f"the coordinator has no job, but {remote.name} keeps version {max(follower_state.reaches)} of job "
                    f"{follower_state.job_id}: to continue it, start the coordinator with its own state directory "
                    "(--state); the next job replaces it"
                )
                log.warning("%s", warning)
                return warning
        return ""

    def describe(self, controller: RunningJob | None, local: pb.PartitionStatus) -> list[pb.PartitionStatus]:
        """Return the status of every server, given the local counters; empty without followers."""
        local.state = "ready" if self.all_connected else self.why_not_connected
        local.ready = self.all_connected
        statuses = [local] if self._addresses else []
        for remote in self.remotes:
            statuses.append(
                pb.PartitionStatus(
                    partition=remote.partition,
                    address=remote.address,
                    state="ready" if self.all_connected else remote.state,
                    ready=self.all_connected,
                    version=remote.last_heartbeat.version,
                    bytes_received=remote.last_heartbeat.bytes_received,
                    bytes_sent=remote.last_heartbeat.bytes_sent,
                    table_rows=sum(remote.last_heartbeat.table_rows),
                    memory_bytes=remote.last_heartbeat.memory_bytes,
                    free_memory_bytes=remote.last_heartbeat.free_memory_bytes,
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
    retention_by_job: Mapping[str, bool],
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
    # Send the changed settings and, below, the job's end explicitly: the followers' snapshots may predate both.
    begin = pb.Begin(
        job_id=controller.job_id,
        job_json=controller.submitted.to_json(),
        version=version,
        term=engine.term,
        changes_json=json.dumps(controller.changes),
        source=source,
        total_steps=engine.total_steps,
        best=best,
        owner=controller.owner,
        keeps=retention_by_job,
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
