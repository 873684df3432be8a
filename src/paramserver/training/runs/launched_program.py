"""`paramserver launch --program`: a server, and one process for each rank of a program that pulls and pushes.

The program creates its job itself. Each version of the program has its own state directory, so the server has one job.
"""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from paramserver.client.connection.client import FINAL_STATES
from paramserver.client.project import with_project
from paramserver.launch.local.processes import START_TIMEOUT_S, wait_until
from paramserver.launch.ranks.leader import Leader
from paramserver.launch.ranks.program import Program
from paramserver.launch.ranks.roles import Exit
from paramserver.server.engine.placement.ranks import is_blocked
from paramserver.system.new_files import make_private
from paramserver.tabular.saved_model import JOB_FILE, THETA_FILE
from paramserver.training.client import RunClient
from paramserver.training.directory.files import PROGRAMS_FOLDER, job_text, read_text, wrap_disk_errors
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.training.directory.run_origin import RunIdentity
from paramserver.training.runs.launch import Launch, follow, invite_ranks, lead_run, record_attempt
from paramserver.wire.errors import JobFailed, ParamserverError, RequestError, ScriptFailed
from paramserver.wire.job.identity import differences
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import theta_sha256

log = logging.getLogger(__name__)

#: A run directory keeps the states of this many versions of a program, so that an edit can be undone.
KEPT_VERSIONS = 5

#: Interval between checks for processes that have exited.
_POLL_INTERVAL_S = 0.2

#: After a failure or an interruption, the ranks have this long to end their processes before the server stops.
_STOP_TIMEOUT_S = 1.0

_UNFINISHED = "all processes have exited, but the job has not ended"


def launch_program(launch: Launch, command: Job, on_start: Callable[[], None]) -> None:
    """Run a program until all its processes have ended, or continue its run, and write θ to the run directory.

    Args:
        command: the file and its arguments, from `script_job`.
        on_start: called once the server runs.

    Raises:
        RequestError: if the directory or a host cannot be used, or the program does not call `ps.connect`.
        JobFailed: if a process or the job has failed.
    """
    if not launch.world_size:
        raise RequestError("--program must know the number of ranks: set WORLD_SIZE")
    processes = launch.processes or 1
    program = Program(with_project(command) if launch.hosts else command, processes, launch.world_size * processes)
    launch = launch._replace(processes=processes, program=program)
    if launch.group and launch.group.rank:
        follow(launch, command, command.folder, lambda: read_text(launch.run / JOB_FILE) == job_text(command))
        return
    with ExitStack() as directory_stack, lead_run(launch, command, command.folder) as leader, ExitStack() as stack:
        directory = directory_stack.enter_context(RunDirectory(launch.run))
        before = {name: values[0] for name, values in directory.identity.objects.items() if values}
        directory.identity = RunIdentity({}, {name: [value] for name, value in program.identity.items()}, {})
        result = stack.enter_context(record_attempt(directory, command))
        leader.state = _prepare_state(directory, program, before)
        leader.needs_all_ranks = True
        invite_ranks(leader, launch, command.folder)
        leader.start()
        on_start()
        client = stack.enter_context(RunClient(leader.address, START_TIMEOUT_S, leader.check))
        _continue_earlier_job(client, directory)
        leader.open_for_program()
        try:
            _wait_for_exits(leader, client, program)
        except BaseException as error:
            # Do not wait under another launcher: `mpirun` kills its tasks a second after it has interrupted them.
            leader.roster.begin(leader.check_ranks, 0 if launch.group else _STOP_TIMEOUT_S)
            if isinstance(error, KeyboardInterrupt):
                # A program without `steps` can end only in this way, so its user needs θ now.
                with suppress(ParamserverError):
                    client.check_answering()
                    result |= _save_parameters(client, directory)
                error.add_note("the same command continues from the saved state")
            raise
        result |= _save_parameters(client, directory)
        if result["reason"] == _UNFINISHED:
            log.warning("%s; the same command continues it", _UNFINISHED)


def _prepare_state(directory: RunDirectory, program: Program, before: Mapping[str, str]) -> Path:
    """Return the program's state directory, relative to the run directory. `before` is the last attempt's identity."""
    state = directory.path / PROGRAMS_FOLDER / program.id
    if before != program.identity:
        # Delete the earlier version's θ, which would look like this version's result after a failure. Keep its state.
        directory.delete_parameters()
        if before and not state.exists():
            changes = "; ".join(differences(before, program.identity)) or "the program imports other files"
            log.warning("a new run begins, because %s. To get the earlier run back, undo the change", changes)
    with wrap_disk_errors(directory.path):
        make_private(state)
        os.utime(state)
        for old in sorted(state.parent.iterdir(), key=os.path.getmtime)[:-KEPT_VERSIONS]:
            shutil.rmtree(old, ignore_errors=True)
    return state.relative_to(directory.path)


def _continue_earlier_job(client: RunClient, directory: RunDirectory) -> None:
    """Resume a job that has failed or was stopped from outside, and say so if the job has nothing left to do."""
    status = client.status()
    if status.state == "failed" or (status.state == "stopped" and status.cause != "program"):
        client.resume(status.job_id)
    elif status.state in FINAL_STATES:
        log.warning(
            "this run has already ended (%s), so the program gets the saved θ unless it asks for more steps. To train "
            "again, for example on changed data, add --name NEW, or delete %s",
            status.reason,
            directory.path,
        )


def _wait_for_exits(leader: Leader, client: RunClient, program: Program) -> None:
    exits: dict[int, Exit] = {}
    while len(exits) < program.workers:
        wait_until(lambda: False, leader.check, _POLL_INTERVAL_S)
        for rank, member in leader.roster.members().items():
            if member.program != program.id:
                raise RequestError(
                    f"task {rank} of the launcher differs from task 0 in its code, arguments or options: "
                    "start all tasks with the same command and code"
                )
        exits |= leader.roster.exits()
        for ended in exits.values():
            if ended.status:
                raise ScriptFailed(ended.report, ended.status)
        if exits:
            _check_can_finish(client, sorted(exits))


def _check_can_finish(client: RunClient, ended_ranks: list[int]) -> None:
    """Raise `JobFailed` if the job would wait forever for ranks whose processes have ended."""
    status = client.status()
    if not status.job_id or status.state in FINAL_STATES:
        return
    job = Job.from_json(status.job_json)
    if job.program is not None and job.program.has_ranks and is_blocked(job, len(ended_ranks)):
        raise JobFailed(
            f"rank {ended_ranks[0]} has exited before the end of the job, which cannot finish without it. Every rank "
            "must run the loop `for step in server.steps()`, and leave it only with `break` or server.stop()"
        )


def _save_parameters(client: RunClient, directory: RunDirectory) -> dict[str, Any]:
    """Write θ to the run directory, say where it is, and return the entries of the result."""
    status = client.status()
    if not status.job_id:
        raise RequestError(
            "the program has ended without calling ps.connect. For a PyTorch script, leave out --program"
        )
    if status.state == "failed":
        raise JobFailed(status.reason)
    file = directory.path / THETA_FILE
    theta, version = client.pull(status.job_id, file=file)
    directory.write_parameters(theta, list(status.table_rows), is_stored=True)
    log.warning("θ of version %d is in %s", version, file if status.table_rows else file.with_suffix(".npz"))
    has_ended = status.state in FINAL_STATES
    return {
        "status": status.state if has_ended else "stopped",
        "reason": status.reason if has_ended else _UNFINISHED,
        "version": version,
        "theta_sha256": theta_sha256(theta),
    }
