"""Submits a script as a job, shows its output, fetches the files that it has written, and ends as it does."""

from __future__ import annotations

import codecs
import hmac
import json
import logging
import os
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from paramserver.client.connection.client import FINAL_STATES, ControlClient
from paramserver.client.project import why_protected
from paramserver.models.files.archive import unpack, unpack_results
from paramserver.models.loading.imported_files import sources_of
from paramserver.system.signals import Terminated
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobFailed, JobLost, ParamserverError, ProtocolError, RequestError, ScriptFailed
from paramserver.wire.job.identity import identity_of
from paramserver.wire.job.schema import MAX_STEPS, Job
from paramserver.wire.job.states import enum_name
from paramserver.wire.logs import NOTICE_PREFIX
from paramserver.wire.security.keys import own_key
from paramserver.wire.security.printable import printable, printable_output

log = logging.getLogger(__name__)

_POLL_INTERVAL_S = 0.1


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
    # Use placeholders, because the script chooses its own shard and step counts. `server.script.planning` assigns the
    # shards.
    train = {"steps": MAX_STEPS}
    server = {"balance": "processes", **({"absent_s": 60} if settings.get("is_running") else {})}
    sections = {"task": {"use": file}, "data": {"source": file, "shards": 1}, "script": settings}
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


def run_script(client: ControlClient, job: Job, *, detach: bool = False, has_own_worker: bool = False) -> None:
    """Submit a script unless it is waiting or running, show its output until it ends, and fetch its files.

    Ctrl-C stops the job once it has saved its state. With `has_own_worker`, so does SIGTERM, and a command that has
    only added its machine to a running job leaves the job as it is.

    Raises:
        ScriptFailed: with the exit status of the script.
        JobFailed: if the job was stopped, or has failed for another reason.
    """
    assert job.script is not None
    job_id = _choose_id(client, job) if job.project and not has_own_worker else script_job_id(job, client.address)
    name = job.script.name
    after = 0
    joins_running_job = False
    if (earlier := _look_up(client, job_id)) is not None:
        after = earlier.newest
        joins_running_job = has_own_worker and enum_name(pb.JobState, earlier.job.state) not in FINAL_STATES
    try:
        client.submit(job, job_id, name=name)
        if detach:
            log.warning("job %s is submitted; `paramserver logs` shows its output", client.output(job_id).job.name)
            return
        reply = _follow(client, job, job_id, after)
    except KeyboardInterrupt as error:
        is_stopped = not joins_running_job and (has_own_worker or not isinstance(error, Terminated))
        if is_stopped:
            with suppress(ParamserverError):
                client.stop("interrupted", interrupt=True)
        error.add_note("the same command continues from the saved state" if is_stopped else "the job continues")
        raise
    state = enum_name(pb.JobState, reply.job.state)
    reason = printable(reply.job.reason)
    folder = job.folder if os.access(job.folder, os.W_OK) else Path.cwd()
    has_returned = bool(job.project) and (state == "done" or reply.exit_status != 0)
    # After a failure, skip files that were already fetched: a script that failed before `join` returned nothing, so the
    # files may be from an earlier attempt.
    if has_returned and (files := fetch_results(client, job_id, folder, unless_fetched=state != "done")):
        log.warning("the script has written %s", ", ".join(map(str, files)))
    if reply.exit_status:
        raise ScriptFailed(reason, reply.exit_status)
    if state != "done":
        raise JobFailed(f"the job was stopped: {reason}" if state == "stopped" else reason)


def _look_up(client: ControlClient, job_id: str) -> pb.ReadOutputResponse | None:
    with suppress(JobLost):
        return client.output(job_id)
    return None


def _choose_id(client: ControlClient, job: Job) -> str:
    """Return the command's job id, or a versioned id if that job has different files and undelivered results."""
    archive = unpack(job.archive)
    command_id = script_job_id(job, client.address)
    versioned_id = script_job_id(job, client.address, archive.version)
    if _look_up(client, versioned_id) is not None:
        return versioned_id
    if (earlier := _look_up(client, command_id)) is None or not (sent := client.files(command_id)):
        return command_id
    if enum_name(pb.JobState, earlier.job.state) in FINAL_STATES:
        results = client.files(command_id, returned=True, unless_fetched=True, is_preview=True)
        try:
            if not unpack_results(results).files:
                return command_id
        except ProtocolError:
            # There are no results, or none that could ever be fetched.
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


def fetch_results(client: ControlClient, job_id: str, folder: Path, unless_fetched: bool = False) -> list[Path]:
    """Write the files that a job has returned below a folder, and return their paths.

    Raises:
        ProtocolError: if a worker has returned code, or a name that leaves the folder. Nothing is written then.
        RequestError: if a file cannot be written.
    """
    if not (data := client.files(job_id, returned=True, unless_fetched=unless_fetched)):
        return []
    archive = unpack_results(data)
    try:
        for name in archive.files:
            if why := why_protected(folder, name):
                raise RequestError(f"{name} {why}")
        return archive.write(folder)
    except (OSError, RequestError) as error:
        again = f"paramserver export {job_id} --server {client.address} --out FOLDER"
        raise RequestError(f"the job's files cannot be written: {error}. Fetch them with: {again}") from None


def _follow(client: ControlClient, job: Job, job_id: str, after: int) -> pb.ReadOutputResponse:
    """Show the output of a job, and return the reply that says how it has ended."""
    assert job.script is not None
    has_waited = False
    # Decode incrementally, because a piece may end in the middle of a multi-byte character.
    decoders = defaultdict[int, codecs.IncrementalDecoder](lambda: codecs.getincrementaldecoder("utf-8")("replace"))
    while True:
        client.check()
        try:
            reply = client.output(job_id, after)
        except JobLost:
            log.warning("the server has lost the job, and gets it again")
            client.submit(job, job_id, name=job.script.name)
            after = 0
            continue
        for piece in reply.output:
            after = piece.number
            _show(piece, printable_output(decoders[piece.stream].decode(piece.data)))
        if reply.job.state == pb.JOB_STATE_WAITING and not has_waited:
            has_waited = True
            log.warning("job %s waits for its turn: %s", reply.job.name, client.status(job_id).reason)
        if not reply.output:
            if enum_name(pb.JobState, reply.job.state) in FINAL_STATES:
                return reply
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
