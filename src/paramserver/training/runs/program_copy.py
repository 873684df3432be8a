"""The copy of a launched program's state, for servers that do not all see the run directory."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from paramserver.client.connection.status import Status
from paramserver.launch.local.processes import START_TIMEOUT_S
from paramserver.launch.ranks.leader import Leader
from paramserver.launch.ranks.rank import SERVERS_FOLDER
from paramserver.pull_push.calls import Calls
from paramserver.server.storage.run_state import read_name
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.files import folders_of, newest_snapshots
from paramserver.snapshots.repartition import with_partitions
from paramserver.training.client import RunClient
from paramserver.training.runs.launch import check_without_shared_disk
from paramserver.training.runs.snapshot_copy import SnapshotCopier
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job


class ProgramCopy:
    """Keeps a copy of the servers' state in `leader.state`, unless the servers use that folder themselves."""

    def __init__(self, leader: Leader, client: RunClient, run: Path) -> None:
        self._leader = leader
        self._client = client
        self._run = run
        self._state = run / leader.state
        #: None until the program has created its job, and while no copies are taken.
        self._copier: SnapshotCopier | None = None

    def restore(self) -> None:
        """Send the copy to the servers, unless their own state is as recent. No rank may be running.

        Raises:
            RequestError: if the servers have another job, or the job cannot use them.
        """
        self.close()
        if self._leader.shares_disk or not (snapshots := newest_snapshots(self._state)):
            return
        first = snapshots[0]
        check_without_shared_disk(first.job, self._run)
        status = self._client.status()
        if status.job_id not in ("", first.job_id):
            raise RequestError(f"the servers have an older run of this program: delete {self._run / SERVERS_FOLDER}")
        if status.job_id and not status.lacks_state and status.version >= first.version:
            return
        with closing(StateDirectory(folders_of(self._state, len(snapshots))[0], read_only=True)) as directory:
            name = read_name(directory)
        job = with_partitions(first.job, self._leader.partitions)
        self._client.resume(first.job_id, settings=job, state=self._state, name=name)
        if first.engine is not None and first.engine.cause == "program":
            # `resume` continues every stopped job, but a program that has stopped its own job is finished.
            with closing(Calls(self._leader.address, START_TIMEOUT_S)) as calls:
                calls.stop(first.job_id, first.engine.reason, None)

    def update(self, status: Status) -> None:
        """Begin a copy if one is due; see `SnapshotCopier.update`."""
        if self._copier is None and (job := self._job_to_copy(status)):
            check_without_shared_disk(job, self._run)
            self._copier = SnapshotCopier(self._client, job, self._state)
        if self._copier is not None:
            self._copier.update(status)

    def finish(self) -> None:
        """Copy the current state, because servers on hosts lose theirs when the command ends.

        Raises:
            Unreachable: if the coordinator does not answer.
        """
        self.close()
        if self._leader.shares_disk:
            return
        self._client.check_answering()
        status = self._client.status()
        if job := self._job_to_copy(status):
            SnapshotCopier(self._client, job, self._state).copy_now(status)

    def close(self) -> None:
        """Cancel the copy that is in progress."""
        if self._copier is not None:
            self._copier.cancel()
        self._copier = None

    def _job_to_copy(self, status: Status) -> Job | None:
        if self._leader.shares_disk or not status.job_json:
            return None
        job = Job.from_json(status.job_json)
        return None if job.server.durability == "none" else job
