"""Keeps the files that travel with jobs, and those that come back. The server never unpacks them.

    files/<hash of the owner's key and the job id>.project
    files/<the same hash>.returned
    files/<the same hash>.fetched    empty; the owner has read the returned files

A client sends its files before it submits the job. Because the name includes the key, nobody can plant files for a job
that somebody else is about to submit. Without a state directory, the files are in a temporary folder.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

from paramserver.server.controller.job_manager import JobManager
from paramserver.server.rpc.caller import AbortOnError, Context, meter_of
from paramserver.server.rpc.control_service import next_message
from paramserver.server.rpc.permissions import check_owner, identity_of
from paramserver.server.storage.state_directory import KEPT_JOBS
from paramserver.system import disk
from paramserver.system.new_files import PRIVATE, atomically
from paramserver.system.temporary import TemporaryFolder
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.errors import NotAllowed, NotReady, NotSaved, RequestError, StateError
from paramserver.wire.job.file_names import MOST_BYTES

#: Files of no job are kept this long, because their job is about to be submitted.
UNCLAIMED_S = 600.0

SERVICE = pb.DESCRIPTOR.services_by_name["FileService"].full_name


class FileService(rpc.FileServiceServicer):
    """Answers clients and workers."""

    def __init__(self, jobs: JobManager) -> None:
        self._jobs = jobs
        self._temporary: TemporaryFolder | None = None
        #: Limits the memory for archives in transit.
        self._uploading = asyncio.Semaphore(4)

    async def WriteProject(
        self, requests: AsyncIterator[pb.WriteProjectRequest], context: Context
    ) -> pb.WriteProjectResponse:
        """Keep the files of a job. A job that is waiting or running keeps those that it has."""
        async with AbortOnError(context), self._uploading:
            job_id, data = await _receive(requests, context)
            if (record := self._jobs.job_list.get(job_id := self._jobs.job_list.id_of(job_id))) is not None:
                check_owner(context, record.name, record.key)
            is_frozen = self._is_running(job_id) or self._jobs.job_list.is_waiting(job_id)
            await self._write(self._name(job_id, context, "project"), data, replace=not is_frozen)
        return pb.WriteProjectResponse()

    async def WriteResults(
        self, requests: AsyncIterator[pb.WriteResultsRequest], context: Context
    ) -> pb.WriteResultsResponse:
        """Keep the files that the running job has written."""
        async with AbortOnError(context), self._uploading:
            job_id, data = await _receive(requests, context)
            if not self._is_running(job_id):
                raise NotAllowed(f"job {job_id} is not running, so it cannot return files")
            await self._write(self._name(job_id, context, "returned"), data, replace=True)
            with suppress(OSError):
                (self._folder() / self._name(job_id, context, "fetched")).unlink()
        return pb.WriteResultsResponse()

    async def ReadFiles(self, request: pb.ReadFilesRequest, context: Context) -> AsyncIterator[pb.ReadFilesResponse]:
        """Stream an archive to the job's owner, or to a worker while the job is running."""
        async with AbortOnError(context):
            record = self._jobs.job_list.get(job_id := self._jobs.job_list.id_of(request.job_id))
            if record is None:
                raise NotReady(f"the server does not know job {job_id}: `paramserver jobs` lists all jobs")
            if not (is_running := self._is_running(job_id)):
                check_owner(context, record.name, record.key)
            try:
                path = self._folder() / self._name(job_id, context, "returned" if request.returned else "project")
                if request.unless_fetched and path.with_suffix(".fetched").exists():
                    return
                with suppress(FileNotFoundError), path.open("rb") as file:
                    while piece := await asyncio.to_thread(file.read, 1 << 20):
                        yield pb.ReadFilesResponse(payload=piece)
                    if request.returned and not (is_running or request.is_preview):
                        with suppress(OSError):
                            path.with_suffix(".fetched").touch(PRIVATE)
            except OSError as error:
                raise StateError(f"the server cannot read the files of job {record.name}: {error.strerror}") from None

    def _is_running(self, job_id: str) -> bool:
        run = self._jobs.run
        return run is not None and run.job_id == job_id and not run.engine.ended

    def _name(self, job_id: str, context: Context, kind: str) -> str:
        record = self._jobs.job_list.get(job_id)
        return f"{_stem(identity_of(context).name if record is None else record.key, job_id)}.{kind}"

    def _folder(self) -> Path:
        if self._jobs.directory is not None:
            return self._jobs.directory.path / "files"
        self._temporary = self._temporary or TemporaryFolder()
        return self._temporary.path

    async def _write(self, name: str, data: bytes, replace: bool) -> None:
        records, directory = self._jobs.job_list.records, self._jobs.directory
        most = KEPT_JOBS if directory is None else directory.kept_jobs
        # Jobs that never began are counted apart, so that cancelling many of them removes nobody's result.
        kept = [each for each in records if each.waiting or each.end is None]
        for has_begun in (False, True):
            kept += [each for each in records if each.end and bool(each.started_at or each.steps) == has_begun][-most:]
        try:
            await asyncio.to_thread(_save, self._folder() / name, data, replace, {_stem(e.key, e.job_id) for e in kept})
        except OSError as error:
            raise NotSaved(f"the server cannot save the files of the job: {error.strerror}") from None


def _stem(key: str, job_id: str) -> str:
    return hashlib.sha256(f"{key}\0{job_id}".encode()).hexdigest()[:32]


def _save(file: Path, data: bytes, replace: bool, kept: set[str]) -> None:
    """Write an archive durably, after removing those that are no longer needed."""
    for old in file.parent.glob("*"):
        with suppress(OSError):
            if old.stem not in kept and old != file and time.time() - old.stat().st_mtime > UNCLAIMED_S:
                old.unlink()
    if file.exists() and (not replace or file.read_bytes() == data):
        file.touch()
        return
    file.parent.mkdir(mode=0o700, exist_ok=True)
    with atomically(file, PRIVATE) as new:
        new.write(data)
    disk.sync_folder(file.parent)


async def _receive(
    requests: AsyncIterator[pb.WriteProjectRequest | pb.WriteResultsRequest], context: Context
) -> tuple[str, bytes]:
    messages, meter, data = aiter(requests), meter_of(context), bytearray()
    while (message := await next_message(messages, meter)) is not None:
        data += message.payload
        # Names and headers need some room too.
        if len(data) > 1.1 * MOST_BYTES:
            raise RequestError(f"the files of a job may have at most {MOST_BYTES // 10**6} MB")
        if message.last:
            return message.job_id, bytes(data)
    raise RequestError("the archive of the job's files is incomplete")
