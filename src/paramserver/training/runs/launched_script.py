"""`paramserver launch` with a script."""

from __future__ import annotations

import logging
import re
import shutil
from collections.abc import Callable
from contextlib import ExitStack, suppress

from paramserver.client.project import with_project
from paramserver.client.script import run_script, script_job_id
from paramserver.launch.local.processes import START_TIMEOUT_S
from paramserver.launch.ranks.leader import Leader
from paramserver.server.storage.untrusted_state import keep_only_snapshots
from paramserver.system.cores import usable_cores, visible_gpus
from paramserver.system.disk import FOLDER_LOCK
from paramserver.tabular.saved_model import JOB_FILE
from paramserver.training.client import RunClient
from paramserver.training.directory.files import job_text, read_text
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.training.progress.stderr import reading_on_stderr
from paramserver.training.runs.launch import Launch, follow, invite_ranks, lead_run, record_attempt, write_run_key
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobFailed, ParamserverError
from paramserver.wire.job.schema import Job
from paramserver.wire.security.keys import run_key_for
from paramserver.worker.options import WorkerOptions, new_name
from paramserver.worker.supervision import WorkerSupervisor

log = logging.getLogger(__name__)

#: The entries that are kept in `state/`: the saved states, returned files that have not been fetched, the server's port
#: and its start count. Other entries may refer to other jobs.
_KEPT_FILES = re.compile(rf"loops|files|port|server\.json|{FOLDER_LOCK}")


def launch_script(launch: Launch, job: Job, on_start: Callable[[], None]) -> None:
    """Run a script with a server of its own, or continue its run. `on_start` is called once the server runs.

    Raises:
        RequestError: if the directory or a host cannot be used.
        JobFailed: if the script has failed or was stopped.
    """
    if launch.group and launch.group.rank:
        follow(launch, job, job.folder, lambda: read_text(launch.run / JOB_FILE) == job_text(job))
        return
    has_ranks = bool(launch.group or launch.hosts)
    with ExitStack() as directory_stack, lead_run(launch, job, job.folder) as leader, ExitStack() as stack:
        directory = directory_stack.enter_context(RunDirectory(launch.run))
        job_to_send = launch.with_files(job)
        stack.enter_context(record_attempt(directory, job))
        keep_only_snapshots(directory.state, _KEPT_FILES)
        invite_ranks(leader, launch, job.folder, has_ranks)
        leader.start()
        on_start()

        def check() -> None:
            if not (directory.logs.exists() and (directory.state / "server.json").exists()):
                _restore(directory, job, leader)
            leader.check()

        client = stack.enter_context(RunClient(leader.address, START_TIMEOUT_S, check))
        stack.callback(_save_output, client, script_job_id(job, leader.address), directory)
        if has_ranks:
            leader.open(client)
            assert job.script is not None
            script = job.script.model_copy(update={"expected": leader.count_processes()})
            job_to_send = job_to_send.model_copy(update={"script": script})
        else:
            leader.checks.append(stack.enter_context(_local_worker(launch, job, leader.address, leader.address)).check)
        try:
            with reading_on_stderr():
                run_script(
                    client, job_to_send, launch.run, has_own_worker=True, on_interrupt=leader.roster.announce_stop
                )
        except JobFailed:
            leader.wait_for_added_machines()
            raise
        leader.wait_for_added_machines()
        if job_to_send.project:
            # The returned files have arrived, so the server's copy would only take up space.
            shutil.rmtree(directory.state / "files", ignore_errors=True)


def submit_script(launch: Launch, job: Job, server: str, has_worker: bool, detach: bool) -> None:
    """Run a script on a running server, or take part in it. With `has_worker`, this machine computes too.

    Raises:
        JobFailed: if the script has failed or was stopped.
    """
    checks: list[Callable[[], None]] = []

    def check() -> None:
        for check_worker in checks:
            check_worker()

    with RunClient(server, check=check) as client, reading_on_stderr(), ExitStack() as stack:
        job_to_send = with_project(job)
        if has_worker:
            checks.append(stack.enter_context(_local_worker(launch, job, server, client.address)).check)
        run_script(client, job_to_send, launch.run, detach=detach, has_own_worker=has_worker)


def _local_worker(launch: Launch, job: Job, server: str, address: str) -> WorkerSupervisor:
    """Return a worker that runs only this script, in the user's folder."""
    assert job.script is not None
    options = WorkerOptions(
        server,
        new_name(),
        str(job.folder),
        processes=launch.processes or visible_gpus() or max(1, usable_cores() // job.script.threads),
        is_automatic=not launch.processes,
        restarts=launch.restarts,
        is_unrestricted=True,
    )
    return WorkerSupervisor(options, job=(script_job_id(job, address), job), key=run_key_for(address))


def _restore(directory: RunDirectory, job: Job, leader: Leader) -> None:
    log.warning("files in %s are gone; the processes will save their state again", directory.path)
    leader.stop_server(waits_for_save=False)
    if not (directory.state / "server.json").exists():
        shutil.rmtree(directory.state, ignore_errors=True)
    directory.restore(job)
    write_run_key(leader, directory.path)
    leader.restart()


def _save_output(client: RunClient, job_id: str, directory: RunDirectory) -> None:
    """Append what all processes have printed to `logs/output.log`."""
    # The server may be gone, so wait only briefly. This also limits the time for each answer.
    client.absent_s = 3.0
    after = 0
    process = ""
    with suppress(ParamserverError, OSError), (directory.logs / "output.log").open("ab") as file:
        while pieces := client.output(job_id, after, True).output:
            for piece in pieces:
                if piece.process != process:
                    file.write(f"\n==> {piece.process} <==\n".encode())
                file.write(piece.data)
                if piece.stream == pb.Output.STREAM_NOTICE:
                    file.write(b"\n")
                after = piece.number
                process = piece.process
