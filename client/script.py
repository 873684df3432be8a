"""Submits a script as a job, shows its output, fetches the files that it has written, and ends as it does."""

from __future__ import annotations

import codecs
import hashlib
import hmac
import json
import logging
import os
import re
import shlex
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from paramserver.client.connection.client import FINAL_STATES
from paramserver.client.connection.internal import InternalClient
from paramserver.client.results import Fetched, fetch_into_run, send_earlier_results, unfetched_results
from paramserver.models.files.archive import unpack
from paramserver.models.files.returned_files import is_returnable
from paramserver.models.loading.imported_files import sources_of
from paramserver.system.signals import Terminated
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import (
    JobFailed,
    JobLost,
    NotSaved,
    ParamserverError,
    ProtocolError,
    RequestError,
    ScriptFailed,
    Unreachable,
)
from paramserver.wire.job.file_names import LATEST_FILES_LINK
from paramserver.wire.job.identity import identity_of
from paramserver.wire.job.names import array_task_suffix
from paramserver.wire.job.schema import MAX_STEPS, Job
from paramserver.wire.job.states import enum_name
from paramserver.wire.logs import NOTICE_PREFIX, warn_if_slow
from paramserver.wire.security.keys import own_key
from paramserver.wire.security.printable import printable, printable_output

log = logging.getLogger(__name__)

_POLL_INTERVAL_S = 0.1

#: Enough of a script's stderr for the last line of a traceback.
_STDERR_CHARS = 1000


def script_job(script: str, arguments: Sequence[str] = (), *, module: bool = False, **settings: object) -> Job:
    """Return the job of a script or a module, with the versions of its files. For `settings`, see `ScriptSection`.

    Raises:
        RequestError: if there is no such script.
    """
    folder = Path.cwd()
    file = _module_file(script) if module else Path(script).absolute()
    if not file.is_file():
        hint = "; leave out the name of the interpreter" if file.name.startswith("python") else ""
        raise RequestError(f"there is no script {script!r}{hint}")
    folder = folder if file.is_relative_to(folder) and ".." not in file.parts else file.parent.resolve()
    name = file.relative_to(folder).as_posix() if file.is_relative_to(folder) else file.name
    job = job_of(name, arguments=tuple(arguments), module=script if module else "", **settings).in_folder(folder)
    origin = script if module else name
    if module and file.name == "__main__.py":
        origin += ".__main__"
    return job.model_copy(update={"versions": {key: each.digest for key, each in sources_of(origin, folder).items()}})


def job_of(file: str, **settings: object) -> Job:
    """Return the job of a script without looking at its file."""
    # Use placeholders, because the script chooses its own shard and step counts. `server.script_engine.planning`
    # assigns the shards.
    train = {"steps": MAX_STEPS}
    server = {"balance": "processes", **({"absent_s": 60} if settings.get("is_running") else {})}
    sections = {"task": {"use": file}, "data": {"source": file, "shards": 1, "batch_size": 0}, "script": settings}
    return Job.from_dict({**sections, "train": train, "server": server}).with_all_set()


def _module_file(module: str) -> Path:
    """Return the file that `python -m` runs, without running any of the user's code."""
    path = Path.cwd().joinpath(*module.split("."))
    for file in (path.with_suffix(".py"), path / "__main__.py"):
        if file.is_file():
            return file
    raise RequestError(f"there is no module {module!r} in {Path.cwd()}: start in the folder of the project")


def script_job_id(job: Job, address: str, project: str = "") -> str:
    """Return an id that is the same for the same command with the same key and `project`, on any machine."""
    assert job.script is not None
    text = json.dumps([identity_of(job), job.script.name, project], sort_keys=True)
    return hmac.new(own_key(address) or b"", text.encode(), "sha256").hexdigest()[:12]


def default_run(file: str, arguments: Sequence[str], name: str = "") -> Path:
    """Return `runs/NAME` for a file or a module, with suffixes for any arguments, name and array task."""
    suffix = f"-{hashlib.sha256(repr([[*arguments], name]).encode()).hexdigest()[:8]}" if arguments or name else ""
    return Path("runs", Path(file).name.removesuffix(".py").removesuffix(".toml") + suffix + array_task_suffix())


def run_script(
    client: InternalClient,
    job: Job,
    run: Path,
    *,
    detach: bool = False,
    has_own_worker: bool = False,
    on_interrupt: Callable[[], None] = lambda: None,
) -> None:
    """Submit a script unless it is waiting or running, show its output until it ends, and fetch its files into `run`.

    If the job is done and only its files are missing, they are fetched without running it again.

    Ctrl-C stops the job once it has saved its state. With `has_own_worker`, so does SIGTERM, and a command that has
    only added its machine to a running job leaves the job as it is. `on_interrupt` is called before the save.

    Raises:
        ScriptFailed: with the exit status of the script.
        JobFailed: if the job was stopped, or has failed for another reason.
        RequestError, ProtocolError: if the job is done, but its files have not arrived.
    """
    assert job.script is not None
    job_id = _choose_id(client, job) if job.project and not has_own_worker else script_job_id(job, client.address)
    after = 0
    joins_running_job = False
    if (earlier := _look_up(client, job_id)) is not None:
        has_ended = enum_name(pb.JobState, earlier.job.state) in FINAL_STATES
        if has_ended and job.project and _fetch_undelivered(client, job, run, earlier.job):
            return
        after = earlier.newest
        joins_running_job = has_own_worker and not has_ended
    try:
        _submit(client, job, job_id, run, is_active=earlier is not None and not has_ended)
        if detach:
            name = client.output(job_id).job.name
            log.warning(
                "job %s is submitted. `paramserver logs %s --server %s` shows its output, and the same command without "
                "--detach fetches its files",
                name,
                shlex.quote(name),
                client.address,
            )
            return
        reply, last_error = _follow(client, job, job_id, run, after)
    except KeyboardInterrupt as error:
        on_interrupt()
        is_stopped = not joins_running_job and (has_own_worker or not isinstance(error, Terminated))
        error.add_note(_interrupt(client) if is_stopped else "the job continues")
        raise
    _finish(client, job, run, reply, last_error)


def _interrupt(client: InternalClient) -> str:
    """Stop the client's job after Ctrl-C, and return what the user should know."""
    try:
        client.check_answering()
        with (
            warn_if_slow(log, "waiting until the script has saved its state; a second Ctrl-C ends the wait"),
            suppress(NotSaved),
        ):
            client.stop(reason="interrupted", interrupt=True)
        if saved := client.status().durability:
            log.warning("%s", printable(saved))
    except Unreachable:
        return "the server does not answer, so the job is not stopped; the same command continues it"
    except ParamserverError:
        pass
    return "the same command continues from the saved state"


def _submit(client: InternalClient, job: Job, job_id: str, run: Path, is_active: bool = False) -> None:
    """Submit a job with its project and, unless it is waiting or running already, with its earlier files."""
    assert job.script is not None
    client.send_files(job, job_id)
    if job.archive and not is_active:
        send_earlier_results(client, job_id, unpack(job.archive).version, run, job.script.continue_from)
    # The project has been sent.
    client.submit(job.with_archive(job.project, b""), job_id=job_id, name=job.script.name)


def _fetch_undelivered(client: InternalClient, job: Job, run: Path, earlier: pb.JobSummary) -> bool:
    """Fetch the files of the job's last attempt before the next one replaces them. Return whether no run is needed."""
    if (unfetched := unfetched_results(client, earlier.job_id)) is None:
        return False
    try:
        fetched = fetch_into_run(client, earlier.job_id, run, is_done=earlier.state == pb.JOB_STATE_DONE)
    except ProtocolError as error:
        log.warning("%s. The job runs again", error)
        return False
    if earlier.state == pb.JOB_STATE_DONE and unfetched.project == unpack(job.archive).version:
        log.warning("job %s has already finished; `paramserver logs` shows its output", earlier.name)
        log.warning("%s", fetched)
        return True
    log.warning("job %s has run before, and %s", earlier.name, fetched)
    return False


def _finish(client: InternalClient, job: Job, run: Path, end: pb.ReadOutputResponse, last_error: str) -> None:
    """Fetch the files of a job that has ended, say where they are, and raise unless it is done."""
    state = enum_name(pb.JobState, end.job.state)
    reason = printable(end.job.reason)
    if state == "done":
        if job.project and (fetched := fetch_into_run(client, end.job.job_id, run)):
            log.warning("%s", fetched)
        return
    if not end.exit_status:
        raise JobFailed(f"the job was stopped: {reason}" if state == "stopped" else reason + _link_remark(run))
    fetched = None
    if job.project:
        reason += _earlier_file_hint(run, last_error)
    try:
        # A script that failed before `join` has returned nothing, so skip the files of an earlier attempt.
        if job.project and (fetched := fetch_into_run(client, end.job.job_id, run, unless_fetched=True, is_done=False)):
            reason += f"; {fetched}"
    except ParamserverError as error:
        reason += f"; {error}"
    raise ScriptFailed(reason + _link_remark(run, fetched), end.exit_status)


def _link_remark(run: Path, fetched: Fetched | None = None) -> str:
    """Return a remark to append to a failure if the link to the latest files could be mistaken for this run's."""
    link = run / LATEST_FILES_LINK
    if not link.exists() or (fetched is not None and link.samefile(fetched.folder)):
        return ""
    return f"; {link} still holds the files of an earlier run"


def _earlier_file_hint(run: Path, error: str) -> str:
    """Return a remark to append if the script has missed a file that it wrote with another version of the project."""
    missed = re.search(r"No such file or directory: '([^'\\]+)'$", error.rstrip())
    if missed is None or not is_returnable(name := missed[1]):
        return ""
    if not (folders := [folder for folder in sorted(run.glob("files-*")) if os.path.isfile(folder / name)]):
        return ""
    return (
        f"; {name} is in {folders[0]}, but the script gets its earlier files only if the project is unchanged. Undo "
        "the change, or start a new run with --name"
    )


def _look_up(client: InternalClient, job_id: str) -> pb.ReadOutputResponse | None:
    with suppress(JobLost):
        return client.output(job_id)
    return None


def _choose_id(client: InternalClient, job: Job) -> str:
    """Return the command's job id, or a versioned id if that job is waiting or running with different files."""
    archive = unpack(job.archive)
    command_id = script_job_id(job, client.address)
    versioned_id = script_job_id(job, client.address, archive.version)
    if _look_up(client, versioned_id) is not None:
        return versioned_id
    if (earlier := _look_up(client, command_id)) is None or enum_name(pb.JobState, earlier.job.state) in FINAL_STATES:
        return command_id
    if not (sent := client.read_project(command_id)):
        return command_id
    if not (changed := sorted(unpack(sent).digests.items() ^ archive.digests.items())):
        return command_id
    log.warning(
        "this is another job, because %s has changed since job %s was submitted. `paramserver export` fetches the "
        "files of that job once it has ended",
        changed[0][0],
        earlier.job.name,
    )
    return versioned_id


def _follow(client: InternalClient, job: Job, job_id: str, run: Path, after: int) -> tuple[pb.ReadOutputResponse, str]:
    """Show the output of a job. Return the reply that says how it has ended, and the end of its stderr."""
    has_waited = False
    stderr = ""
    # Decode incrementally, because a piece may end in the middle of a multi-byte character.
    decoders = defaultdict[int, codecs.IncrementalDecoder](lambda: codecs.getincrementaldecoder("utf-8")("replace"))
    while True:
        client.check()
        try:
            reply = client.output(job_id, after)
        except JobLost:
            log.warning("the server has lost the job, and gets it again")
            _submit(client, job, job_id, run)
            after = 0
            continue
        for piece in reply.output:
            after = piece.number
            _show(piece, text := printable_output(decoders[piece.stream].decode(piece.data)))
            if piece.stream == pb.Output.STREAM_STDERR:
                stderr = (stderr + text)[-_STDERR_CHARS:]
        if reply.job.state == pb.JOB_STATE_WAITING and not has_waited:
            has_waited = True
            log.warning("job %s waits for its turn: %s", reply.job.name, client.status(job_id).reason)
        if not reply.output:
            if enum_name(pb.JobState, reply.job.state) in FINAL_STATES:
                return reply, stderr
            time.sleep(_POLL_INTERVAL_S)


def _show(piece: pb.Output, text: str) -> None:
    stream = sys.stdout if piece.stream == pb.Output.STREAM_STDOUT else sys.stderr
    text = f"{NOTICE_PREFIX}{text}\n" if piece.stream == pb.Output.STREAM_NOTICE else text
    # Ignore write errors, so that training continues if the pipe is closed, as with `| head`.
    with suppress(OSError, ValueError):
        stream.flush()
        if hasattr(stream, "buffer"):
            stream.buffer.write(text.encode())
        else:
            stream.write(text)
        stream.flush()
