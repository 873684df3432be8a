"""`paramserver launch` with a job file."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path

from paramserver.client.connection.client import Client, Update
from paramserver.client.defaults import complete
from paramserver.client.progress.terminal import Progress
from paramserver.client.project import with_project
from paramserver.launch.local.processes import START_S
from paramserver.launch.ranks.leader import Leader
from paramserver.launch.ranks.rank import SERVERS
from paramserver.models.loading.access import Access
from paramserver.models.loading.file_versions import with_versions
from paramserver.server.controller.continuation import continue_in
from paramserver.server.storage.repartition import check_divisible, with_partitions
from paramserver.server.storage.run_state import stored_jobs, stored_partitions
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.training.in_process.client import InProcessClient
from paramserver.training.results.result import Result
from paramserver.training.runs.launch import Launch, follow, invite, leading
from paramserver.training.runs.same_job import finished_result, is_finished, open_run
from paramserver.training.runs.server_run import ServerRun
from paramserver.training.runs.training_run import TrainingRun
from paramserver.training.settings.arguments import Arguments
from paramserver.training.train_call import check_model, warn_of_idle_workers
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job

#: On a network disk, other machines may see a new file only after this time.
_NEW_FILE_S = 60.0


def launch_job(
    launch: Launch, job: Job, base: Path, progress: Progress | None, on_start: Callable[[], None] = lambda: None
) -> Result | None:
    """Train a job, or continue its run. Ranks other than rank 0 return None. `on_start` is called once the server runs.

    Raises:
        RequestError: if the job or the directory cannot be used.
        JobFailed: if training failed.
    """
    _check(job, launch)
    if launch.group and launch.group.rank:
        # This loads the model, which takes time and memory that a rank seldom needs to spend.
        completed = cache(partial(complete, job, Access.unrestricted(base)))
        follow(launch, job, base, lambda: is_finished(launch.run, completed()))
        return None
    arguments = Arguments.of_job(job, base)
    with ExitStack() as held, leading(launch, job, base) as leader:
        directory = held.enter_context(open_run(launch.run, arguments, launch.name))
        assert isinstance(directory, RunDirectory)
        result = finished_result(directory, arguments)
        if result is None or launch.group:
            invite(leader, launch, base)
        if result is not None:
            return result
        job, access = arguments.in_this_process(), arguments.access
        check_model(job, access)
        warn_of_idle_workers(job, launch.world_size)
        if launch.server_per_machine:
            # A rank that comes late gets no server, so wait longer for those that depend on the disk.
            needs_disk = launch.group is not None and not launch.group.server
            leader.divide(launch.member().machine, START_S + _NEW_FILE_S * needs_disk)
        job = with_partitions(with_versions(job, access), leader.partitions).in_folder(base)
        with LaunchedRun(with_project(job) if launch.hosts or launch.is_open else job, directory, access, "") as run:
            result = run.with_leader(leader, progress, on_start)
        if launch.is_open:
            leader.wait_for_added_machines()
        return result


class LaunchedRun(ServerRun):
    """An attempt with the servers and workers of a `Leader`.

    If all servers see the run directory, they keep their state there, as in a local run. Otherwise each keeps it on its
    own disk, and the run directory has a copy, as for a running server.
    """

    _returns_on_ctrl_c = True

    def with_leader(self, leader: Leader, progress: Progress | None, on_start: Callable[[], None]) -> Result:
        """Start the servers, and train."""
        job, self._keeps_copy, self._reports_idle = self._job, not leader.shares_disk, False
        if not self._keeps_copy:
            # A job that continues from the state directory must name the files that its workers get.
            self._job = self._sent
            self._prepare(job, 1)
        elif job.server.durability == "log" and job.train.mode != "sync":
            raise RequestError(
                f"server.durability is 'log', but the machines do not share {self.directory.path}, so acknowledged "
                "gradients would be lost with one: put it on a shared disk, or leave out --server-per-machine"
            )
        else:
            for state in (self.directory.path / SERVERS).glob("*/") if self.directory.path else ():
                # The server continues whatever it finds there, and its workers are unrestricted.
                if {job_id for job_id, _ in stored_jobs(state)} - {self.directory.job_id}:
                    raise RequestError(f"{state} has the state of another job: move it out of the run directory")
                continue_in(state, with_partitions(job, stored_partitions(state)))
            self._begin(job, 1)
        with self._naming_full_disk():
            leader.start(has_state=job.server.durability != "none")
            on_start()
            with Client(leader.address, START_S, leader.check) as self._client:
                self._client.sends_files = False
                self._client.send_files(self._sent, self.directory.job_id)
                leader.open(self._client, job.data.shards)
                return self._run_until_done(progress) if self._keeps_copy else self.run(self._client, progress)

    def _submit(self, client: Client | InProcessClient) -> None:
        (ServerRun if self._keeps_copy else TrainingRun)._submit(self, client)

    def _updates(self, client: Client | InProcessClient) -> Generator[Update]:
        return (ServerRun if self._keeps_copy else TrainingRun)._updates(self, client)


def _check(job: Job, launch: Launch) -> None:
    """Refuse a job that rank 0 cannot train. Every rank checks this, so that none waits for a server in vain."""
    job.check_without_sites("`paramserver launch`")
    if launch.server_per_machine:
        if not launch.world_size:
            raise RequestError("--server-per-machine must know how many ranks to wait for: set WORLD_SIZE")
        check_divisible(job, "--server-per-machine")
    elif job.server.partitions > 1:
        raise RequestError(
            f"server.partitions is {job.server.partitions}, but `paramserver launch` starts one server: remove the "
            "key, and add --server-per-machine if you want several"
        )
