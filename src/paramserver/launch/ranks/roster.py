"""The list of the ranks that are alive, and of their roles."""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Sequence

from paramserver.launch.local.processes import wait_until
from paramserver.launch.ranks.roles import Exit, Member, Role, WorkerPlan, plan_workers

#: A rank that has not reported for this long counts as lost.
RANK_TIMEOUT_S = 15.0

#: Another process can take over a rank that has not reported for this long.
_TAKEOVER_AFTER_S = 2.0


class ServerLost(Exception):
    """A rank that ran a follower was lost, so the servers have to restart."""


class Roster:
    """Answers the reports of ranks. Any thread may call `report`; one thread calls everything else.

    An attempt to run the servers goes through `begin`, `start_followers` and `open`, and then calls `check` often.
    Only ranks with this `launch_id` are accepted.
    """

    def __init__(self, launch_id: str = "") -> None:
        self._launch_id = launch_id
        #: Guards all fields. Nothing blocks while holding it.
        self._lock = threading.Lock()
        #: The last report of each rank that is alive, and its time.
        self._reports: dict[int, tuple[Member, float]] = {}
        #: The part of the roles that is the same for all ranks.
        self._common_role = Role(attempt=os.urandom(8).hex())
        #: The rank and the state directory of each follower, by partition.
        self._followers: dict[int, tuple[int, str]] = {}
        self._shards: int | None = None
        #: Whether the job's model can compute on a GPU. Set this before `open`.
        self.may_use_gpus = True
        #: The planned workers by rank; None if the plan has to be computed again.
        self._workers: dict[int, WorkerPlan] | None = None
        #: When each rank last reported, or -∞ if it was told that the run is over.
        self._heard_at: dict[int, float] = {}

    def report(self, member: Member) -> Role:
        """Note that a rank is alive, and return its role."""
        if member.launch_id != self._launch_id:
            theirs, ours = (each or "no launch id" for each in (self._launch_id, member.launch_id))
            return Role(attempt="", refusal=f"its rank 0 has {theirs}, but this rank has {ours}")
        with self._lock:
            before, reported_at = self._reports.get(member.rank, (None, 0.0))
            if before and before.process != member.process and time.monotonic() < reported_at + _TAKEOVER_AFTER_S:
                return Role(attempt="", refusal=f"it already has a rank {member.rank}")
            self._reports[member.rank] = member, time.monotonic()
            if member != before:
                self._workers = None
            self._heard_at[member.rank] = -math.inf if self._common_role.is_over else time.monotonic()
            followers = {number: state for number, (rank, state) in self._followers.items() if rank == member.rank}
            worker = self._planned().get(member.rank) if self._common_role.port else None
            return self._common_role.model_copy(update={"followers": followers, "worker": worker})

    def members(self) -> dict[int, Member]:
        """Forget the ranks that are silent, and return the others, keyed by rank number."""
        with self._lock:
            since = time.monotonic() - RANK_TIMEOUT_S
            for rank in [rank for rank, (_, at) in self._reports.items() if at < since]:
                del self._reports[rank]
                self._workers = None
            return {rank: member for rank, (member, _) in self._reports.items()}

    def workers(self) -> list[int]:
        """Return the ranks that run a worker."""
        with self._lock:
            return list(self._planned())

    def _planned(self) -> dict[int, WorkerPlan]:
        if self._workers is None:
            members = (member for member, _ in self._reports.values())
            self._workers = plan_workers(members, self._shards, self.may_use_gpus)
        return self._workers

    def begin(self, check: Callable[[], None], timeout_s: float = math.inf) -> None:
        """Begin an attempt, and wait until the ranks have stopped their followers and program. `check` may raise.

        After `announce_stop`, the followers keep running.
        """
        with self._lock:
            self._common_role = Role(attempt=os.urandom(8).hex(), is_stopping=self.is_stopping)
            self._followers = {}
        attempt = self._common_role.attempt
        wait_until(lambda: all(each.attempt == attempt for each in self.members().values()), check, timeout_s)

    def exits(self) -> dict[int, Exit]:
        """Return how the processes of a program have ended during this attempt, by their rank."""
        members = [each for each in self.members().values() if each.attempt == self._common_role.attempt]
        return {rank: ended for member in members for rank, ended in member.exits.items()}

    def start_followers(self, ranks: Sequence[Member], states: Sequence[str], check: Callable[[], None]) -> list[str]:
        """Tell each of `ranks` to start a follower with its entry of `states`; return the addresses.

        Raises:
            ServerLost: if one of the ranks falls silent.
        """
        with self._lock:
            self._followers = dict(enumerate(zip((each.rank for each in ranks), states, strict=True), start=1))
            self._update(partitions=len(ranks) + 1)
        wait_until(lambda: all(self._addresses()), check)
        peers = self._addresses()
        with self._lock:
            self._update(peers=tuple(peers))
        return peers

    def open(self, port: int, shards: int | None = None) -> None:
        """Tell the ranks to start workers for the coordinator at `port`. `shards` limits their processes."""
        with self._lock:
            self._shards = shards
            self._workers = None
            self._update(port=port)

    @property
    def is_open(self) -> bool:
        """Whether `open` was called during this attempt."""
        return bool(self._common_role.port)

    def check(self) -> None:
        """Check that the followers are still where the coordinator expects them.

        Raises:
            ServerLost: if one is not.
        """
        for (rank, _), now, before in zip(
            self._followers.values(), self._addresses(), self._common_role.peers, strict=True
        ):
            if now != before:
                raise ServerLost(f"rank {rank}, which ran one of the servers, was restarted or cut off")

    def _addresses(self) -> list[str]:
        members = self.members()
        for rank, _ in self._followers.values():
            if rank not in members:
                raise ServerLost(f"rank {rank}, which ran one of the servers, no longer reports")
        return [members[rank].followers.get(partition, "") for partition, (rank, _) in self._followers.items()]

    def announce_stop(self) -> None:
        """Ask ranks that are interrupted to stay until the leader has saved the run and exits."""
        with self._lock:
            self._update(is_stopping=True)

    @property
    def is_stopping(self) -> bool:
        """Whether `announce_stop` was called."""
        return self._common_role.is_stopping

    def end(self, failure: str = "") -> None:
        """Answer all further reports by saying that the run is over."""
        with self._lock:
            self._update(is_over=True, failure=failure)

    def heard_at(self) -> dict[int, float]:
        """Return the time of the last report of every rank that has ever reported; -∞ if it knows of the end."""
        with self._lock:
            return dict(self._heard_at)

    def _update(self, **fields: object) -> None:
        self._common_role = self._common_role.model_copy(update=fields)
