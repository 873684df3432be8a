"""Trains a job as rank 0 of `paramserver run`, with the workers and servers of all ranks."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Generator, Sequence
from pathlib import Path
from typing import NamedTuple

from paramserver.client.connection.client import Client, Update
from paramserver.client.progress.terminal import Progress
from paramserver.launch.local.cluster import START_S, LocalCluster, Others
from paramserver.launch.ranks.rank import Rank, worker_name
from paramserver.launch.ranks.roles import Member, plan_followers
from paramserver.launch.ranks.roster import SILENT_S, Roster, ServerLost, wait_until
from paramserver.models.loading.access import Access
from paramserver.server.storage.repartition import with_partitions
from paramserver.server.storage.state_directory import folders_of
from paramserver.training.directory.files import SERVERS, STATE
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.training.in_process.client import InProcessClient
from paramserver.training.results.result import Result
from paramserver.training.runs.server_run import ServerRun
from paramserver.training.runs.training_run import CONTINUE, TrainingRun
from paramserver.wire.errors import JobFailed, RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.partitions import Place
from paramserver.wire.transport.address import split_address

log = logging.getLogger(__name__)

#: A message names at most this many ranks.
_MOST_NAMED = 8


class Ranks(NamedTuple):
    """The ranks of a run, as rank 0 sees them."""

    roster: Roster
    #: Rank 0 itself.
    own: Rank
    #: The number of ranks that were started; 0 if it is unknown.
    world_size: int
    #: How long to wait for all of them.
    patience_s: float
    #: What a rank needs in order to take part.
    remedy: str


class LaunchedRun(ServerRun):
    """An attempt with the ranks of a launcher. If a rank is lost with its server, the run continues without it.

    If all servers see the run directory, they keep their state there, as in a local run. Otherwise each keeps it on its
    own disk, and the run directory has a copy, as for a running server.
    """

    _returns_on_ctrl_c = True

    def __init__(self, job: Job, directory: RunDirectory, access: Access, ranks: Ranks) -> None:
        super().__init__(job, directory, access, name="")
        self._path = directory.path
        self._ranks = ranks
        self._keeps_copy = self._reports_idle = False
        #: Ranks that have reported, and those whose absence was logged.
        self._seen: set[int] = set()
        self._missed: set[int] = set()

    def with_ranks(self, listen: str, key: str, server_per_machine: bool, progress: Progress | None) -> Result:
        """Train, with the coordinator at `listen`."""
        while True:
            try:
                with self._naming_full_disk():
                    return self._attempt(listen, key, server_per_machine, progress)
            except ServerLost as error:
                if self._job.server.durability == "none":
                    raise JobFailed(f"{error}, and with server.durability = 'none' its part of θ is gone") from None
                log.warning("%s; the servers start again on the machines that are left", error)

    def _attempt(self, listen: str, key: str, server_per_machine: bool, progress: Progress | None) -> Result:
        roster, own = self._ranks.roster, self._ranks.own
        hosts: list[Member] = []
        if server_per_machine:
            self._wait_for_ranks(own.check)
            roster.begin(own.check)
            members = roster.members()
            hosts = [members[0], *plan_followers(members.values(), members[0].machine)]
        state, *states = self._prepare_servers(hosts)
        peers = roster.start_followers(hosts[1:], states, own.check)
        others = Others(listen, key, Place(0, 1 + len(peers)), peers)
        folder = self._path / state if state else None
        cluster = LocalCluster(0, self.directory.logs, self._access.base, folder, others=others)

        def check() -> None:
            cluster.check()
            own.check()
            roster.check()
            self._report_lost_ranks()

        with cluster, Client(cluster.address, START_S, check) as client:
            self._client = client
            if not server_per_machine:
                self._wait_for_ranks(check, self._plain_workers)
            roster.open(split_address(cluster.address)[1], max(self._job.data.shards - self._plain_workers(), 1))
            self._wait_for_workers(check)
            return self._run_until_done(progress) if self._keeps_copy else self.run(client, progress)

    def _prepare_servers(self, hosts: Sequence[Member]) -> list[str]:
        """Begin an attempt with a server on each of `hosts`, or with one. Return their state directories, or ""."""
        count = max(len(hosts), 1)
        job = self._job = with_partitions(self._job, count).in_folder(self._access.base)
        self._update(job=job)
        disks = [host.disk for host in hosts]
        self._keeps_copy = len(set(disks)) > 1
        if not self._keeps_copy:
            self._prepare(job, 1)
            state = Path(STATE)
        elif job.server.durability == "log" and job.train.mode != "sync":
            raise RequestError(
                f"server.durability is 'log', but the ranks do not share {self._path}, so acknowledged gradients would "
                "be lost with a machine: put the run directory on a shared disk, or leave out --server-per-machine"
            )
        else:
            self._begin(job, 1)
            # The same disks in the same order find their state again. Any others start empty, and get the copy.
            state = Path(SERVERS, hashlib.sha256(repr([self.directory.job_id, *disks]).encode()).hexdigest()[:16])
        return [str(folder) if job.server.durability != "none" else "" for folder in folders_of(state, count)]

    def _submit(self, client: Client | InProcessClient) -> None:
        (ServerRun if self._keeps_copy else TrainingRun)._submit(self, client)

    def _updates(self, client: Client | InProcessClient) -> Generator[Update]:
        return (ServerRun if self._keeps_copy else TrainingRun)._updates(self, client)

    def _joined(self) -> set[str]:
        return {worker.name for worker in self._client.status().workers}

    def _plain_workers(self) -> int:
        """Return the number of workers that no rank has started. They count as ranks."""
        ranks = {*range(self._ranks.world_size), *self._ranks.roster.members()}
        return len(self._joined() - set(map(worker_name, ranks)))

    def _wait_for_ranks(self, check: Callable[[], None], others: Callable[[], int] = lambda: 0) -> None:
        """Wait until all ranks have reported, and name those that do not in time."""
        roster, _, world_size, patience_s, remedy = self._ranks
        wait_until(lambda: 0 in roster.members(), check)
        if wait_until(lambda: len(roster.members()) + others() >= world_size, check, patience_s):
            return
        members = roster.members()
        if missing := [rank for rank in range(world_size) if rank not in members and rank not in self._missed]:
            self._missed.update(missing)
            log.warning(
                "only %d of %d ranks have reported within %g s; training starts without %s, which can still join. %s",
                len(members) + others(),
                world_size,
                patience_s,
                _named(missing),
                remedy,
            )

    def _wait_for_workers(self, check: Callable[[], None]) -> None:
        """Wait for the workers of all ranks. Otherwise, the first one to join would read the data of all shards."""

        def missing() -> list[int]:
            joined = self._joined()
            return [rank for rank in self._ranks.roster.workers() if worker_name(rank) not in joined]

        if not wait_until(lambda: not missing(), check, START_S) and (ranks := missing()):
            log.warning(
                "training starts without the worker of %s, which has not joined within %g s: see logs/%s.log in its "
                "run directory. A firewall must let port %d of this machine through",
                _named(ranks),
                START_S,
                worker_name(ranks[0]),
                split_address(self._client.address)[1],
            )

    def _report_lost_ranks(self) -> None:
        alive = self._ranks.roster.members().keys()
        self._seen.update(alive)
        if lost := sorted(self._seen - alive - self._missed):
            self._missed.update(lost)
            log.warning(
                "no report from %s for %g s; training continues with %d ranks. To bring a rank back, %s there",
                _named(lost),
                SILENT_S,
                len(alive),
                CONTINUE,
            )


def _named(ranks: Sequence[int]) -> str:
    more = f" and {len(ranks) - _MOST_NAMED} more" if len(ranks) > _MOST_NAMED else ""
    return f"rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks[:_MOST_NAMED]))}{more}"
