"""`paramserver launch` with a job file."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path

from paramserver.client.progress.terminal import Progress
from paramserver.client.project import with_project
from paramserver.launch.local.processes import START_TIMEOUT_S
from paramserver.launch.ranks.rank import SERVERS_FOLDER
from paramserver.models.built_in import BUILT_IN
from paramserver.models.loading.access import Access
from paramserver.models.loading.file_versions import with_versions
from paramserver.snapshots.repartition import check_partitionable, with_partitions
from paramserver.training.client import RunClient
from paramserver.training.results.result import Result
from paramserver.training.runs.attempt import TrainingAttempt
from paramserver.training.runs.launch import (
    Launch,
    check_without_shared_disk,
    follow,
    invite_ranks,
    lead_run,
    plan_servers,
)
from paramserver.training.runs.same_job import finished_result, is_finished, open_run
from paramserver.training.runs.server_attempt import ServerAttempt
from paramserver.training.settings.arguments import Arguments
from paramserver.training.settings.defaults import complete, log_method
from paramserver.training.train_call import check_model, warn_of_idle_workers
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job


def launch_job(
    launch: Launch, job: Job, base: Path, progress: Progress | None, on_start: Callable[[], None] = lambda: None
) -> Result | None:
    """Train a job, or continue its run. Ranks other than rank 0 return None. `on_start` is called once the server runs.

    Raises:
        RequestError: if the job or the directory cannot be used.
        JobFailed: if training failed.
    """
    _check_launchable(job, launch)
    key = launch.key(job.model_copy(update={"versions": {}, "project": ""}).to_json())
    if launch.group and launch.group.rank:
        # Fill in the defaults lazily: it loads the model, which costs time and memory and is rarely needed here.
        completed_job = cache(partial(complete, job, Access.unrestricted(base)))
        follow(launch, key, base, lambda: is_finished(launch.run, completed_job()))
        return None
    arguments = Arguments.of_job(job, base)
    with ExitStack() as directory_stack, lead_run(launch, key, base) as leader:
        directory = directory_stack.enter_context(open_run(launch.run, arguments, launch.name))
        result = finished_result(directory, arguments)
        if result is None or launch.group:
            invite_ranks(leader, launch, base)
        if result is not None:
            return result
        log_method(arguments.method_note)
        job = arguments.in_this_process()
        access = arguments.access
        check_model(job, access)
        warn_of_idle_workers(job, launch.world_size)
        plan_servers(leader, launch)
        job = with_partitions(with_versions(job, access), leader.partitions).in_folder(base)
        attempt_class = TrainingAttempt if leader.shares_disk else ServerAttempt
        if launch.hosts or launch.is_open:
            # Machines without the project's files may take part.
            job = with_project(job)
        with attempt_class(job, directory, access) as attempt, attempt.naming_full_disk():
            _prepare(attempt, launch.run)
            leader.start(has_state=job.server.durability != "none")
            on_start()
            with RunClient(leader.address, START_TIMEOUT_S, leader.check) as client:
                client.sends_files = False
                client.send_files(attempt.sent, attempt.job_id)
                leader.roster.may_use_gpus = job.task.use not in BUILT_IN
                leader.open(client, job.data.shards)
                result = attempt.run(client, progress)
        if launch.is_open:
            leader.wait_for_added_machines()
        return result


def _prepare(attempt: TrainingAttempt, path: Path) -> None:
    """Begin an attempt.

    If all servers see the run directory, they keep their state there, as in a local run. Otherwise each keeps it on its
    own disk, and the run directory has a copy, as for a running server.
    """
    if not isinstance(attempt, ServerAttempt):
        attempt.prepare(1)
        return
    check_without_shared_disk(attempt.sent, path)
    for state in (path / SERVERS_FOLDER).glob("*/"):
        attempt.adopt_state(state)
    attempt.begin(1)


def _check_launchable(job: Job, launch: Launch) -> None:
    """Refuse a job that rank 0 cannot train. Every rank checks this, so that none waits for a server in vain."""
    job.check_without_sites("`paramserver launch`")
    if launch.server_per_machine:
        if not launch.world_size:
            raise RequestError("--server-per-machine must know how many ranks to wait for: set WORLD_SIZE")
        check_partitionable(job, "--server-per-machine")
    elif job.server.servers > 1:
        raise RequestError(
            f"servers is {job.server.servers}, but `paramserver launch` starts one server: remove the "
            "key, and add --server-per-machine if you want several"
        )
