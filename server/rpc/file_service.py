"""The service that transfers a job's project, and the files that it returns."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.rpc.caller import AbortOnError, Context, identity_of, meter_of, next_message, run_to_completion
from paramserver.server.storage.job_files import Upload, write_archive
from paramserver.system.new_files import PRIVATE_MODE
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.errors import Busy, NotAllowed, NotReady, NotSaved, RequestError, StateError
from paramserver.wire.job.file_names import MAX_PROJECT_BYTES
from paramserver.wire.security.ownership import KeyIdentity

T = TypeVar("T")

SERVICE = "paramserver.v1.FileService"


class FileService(rpc.FileServiceServicer):
    """Answers clients and workers."""

    def __init__(self, jobs: JobManager) -> None:
        self._jobs = jobs
        #: Limits concurrent uploads per key, to bound the use of memory and disk.
        self._upload_slots = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(2))

    async def WriteProject(
        self, requests: AsyncIterator[pb.WriteProjectRequest], context: Context
    ) -> pb.WriteProjectResponse:
        """Store the files of a job. The files of a waiting or running job are not replaced."""
        jobs = self._jobs
        key = identity_of(context)
        async with AbortOnError(context), self._upload_slots[key.name]:
            job_id, data = await _receive(requests, context)
            job_id = jobs.job_list.id_of(job_id)
            record = jobs.job_list.check_write_access(job_id, key)
            owner = key.name if record is None else record.key
            file = jobs.files.path(owner, job_id, "project")
            is_frozen = self._is_running(job_id) or jobs.job_list.is_waiting(job_id)
            if not (is_frozen and file.exists()):
                # Renew the earlier upload first, or the check would remove it along with what the job has returned.
                with suppress(OSError):
                    os.utime(file)
                jobs.quotas.check_upload(owner, len(data))
                with _as_not_saved():
                    await run_to_completion(asyncio.to_thread(write_archive, file, data, not is_frozen))
        return pb.WriteProjectResponse()

    async def WriteResults(
        self, requests: AsyncIterator[pb.WriteResultsRequest], context: Context
    ) -> pb.WriteResultsResponse:
        """Store the files that a job has written. They go to the disk as they arrive."""
        key = identity_of(context)
        messages = aiter(requests)
        meter = meter_of(context)
        async with AbortOnError(context), self._upload_slots[key.name]:
            first = message = _require(await next_message(messages, meter))
            if not first.job_id:
                raise RequestError("the first message of the upload names no job")
            job_id = self._jobs.job_list.id_of(first.job_id)
            find_owner = self._owner_of_earlier_files if first.is_earlier else self._owner_of_running_job
            if (owner := find_owner(job_id, key)) is None:
                return pb.WriteResultsResponse()
            limit_key, max_bytes = self._jobs.quotas.returned_limit(owner, key.name, job_id)
            with _as_not_saved(), Upload(self._jobs.files.path(owner, job_id, "returned")) as upload:
                while True:
                    if upload.nbytes + len(message.payload) > max_bytes:
                        raise Busy(
                            f"the key {limit_key} has room for at most {max_bytes / 1e6:,.1f} MB of a job's files: "
                            "write less, or ask for a higher `serve --quota`"
                        )
                    await run_to_completion(asyncio.to_thread(upload.write, message.payload))
                    if message.last:
                        break
                    message = _require(await next_message(messages, meter))
                await run_to_completion(asyncio.to_thread(upload.sync))
                # Check again, because the job may have begun or ended during the upload.
                if find_owner(job_id, key) == owner:
                    mark = self._jobs.files.path(owner, job_id, "fetched")
                    mark.unlink(missing_ok=True)
                    upload.commit()
                    if first.is_earlier:
                        mark.touch(PRIVATE_MODE)
        return pb.WriteResultsResponse()

    def _owner_of_running_job(self, job_id: str, key: KeyIdentity) -> str:
        record = self._jobs.job_list.check_access(job_id, key, computes=True)
        if record is None or not self._is_running(job_id):
            raise NotAllowed(f"job {job_id} is not running, so it cannot return files")
        return record.key

    def _owner_of_earlier_files(self, job_id: str, key: KeyIdentity) -> str | None:
        """Return the key that a job will belong to; None if the job keeps the returned files that it has."""
        jobs = self._jobs
        record = jobs.job_list.check_write_access(job_id, key)
        owner = key.name if record is None else record.key
        project, returned, fetched = (
            jobs.files.path(owner, job_id, kind) for kind in ("project", "returned", "fetched")
        )
        if not project.exists():
            raise NotAllowed(f"the server has no project of job {job_id}: send that first")
        # The server of `launch` forgets its job between commands, so its client could not look for these files.
        is_undelivered = record is None and returned.exists() and not fetched.exists()
        return None if is_undelivered or self._is_running(job_id) or jobs.job_list.is_waiting(job_id) else owner

    async def ReadFiles(self, request: pb.ReadFilesRequest, context: Context) -> AsyncIterator[pb.ReadFilesResponse]:
        """Stream the project or the returned files to the job's owner, or to a worker while the job is running."""
        async with AbortOnError(context):
            job_id = self._jobs.job_list.id_of(request.job_id)
            is_running = self._is_running(job_id)
            key = identity_of(context)
            if (record := self._jobs.job_list.check_access(job_id, key, computes=is_running)) is None:
                advice = ": `paramserver jobs` lists all jobs" if key.may_list_jobs else ""
                raise NotReady(f"the server does not know job {job_id}{advice}")
            job = f"job {record.name}" if key.may_list_jobs else "the job"
            if request.returned and not self._jobs.quotas.retention_by_job.get(job_id, True):
                raise RequestError(
                    f"the server has deleted the files of {job} to make room for newer results: submit the "
                    "job again, or ask for a higher `serve --quota` or `--keep-jobs`"
                )
            try:
                path = self._jobs.files.path(record.key, job_id, "returned" if request.returned else "project")
                if request.unless_fetched and path.with_suffix(".fetched").exists():
                    return
                with suppress(FileNotFoundError), path.open("rb") as file:
                    while piece := await asyncio.to_thread(file.read, 1 << 20):
                        yield pb.ReadFilesResponse(key=record.key, payload=piece)
            except OSError as error:
                raise StateError(f"the server cannot read the files of {job}: {error.strerror}") from None

    async def MarkFetched(self, request: pb.MarkFetchedRequest, context: Context) -> pb.MarkFetchedResponse:
        """Record that the owner has the files that a job has returned."""
        async with AbortOnError(context):
            job_id = self._jobs.job_list.id_of(request.job_id)
            record = self._jobs.job_list.check_access(job_id, identity_of(context))
            if record is not None and not self._is_running(job_id):
                with _as_not_saved():
                    self._jobs.files.path(record.key, job_id, "fetched").touch(PRIVATE_MODE)
        return pb.MarkFetchedResponse()

    def _is_running(self, job_id: str) -> bool:
        controller = self._jobs.controller
        return controller is not None and controller.job_id == job_id and not controller.engine.ended


@contextmanager
def _as_not_saved() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise NotSaved(f"the server cannot save the files of the job: {error.strerror}") from None


def _require(message: T | None) -> T:
    if message is None:
        raise RequestError("the upload of the job's files is incomplete")
    return message


async def _receive(requests: AsyncIterator[pb.WriteProjectRequest], context: Context) -> tuple[str, bytearray]:
    messages = aiter(requests)
    meter = meter_of(context)
    data = bytearray()
    while True:
        message = _require(await next_message(messages, meter))
        data += message.payload
        # Allow 10% extra for the archive's file names and headers.
        if len(data) > 1.1 * MAX_PROJECT_BYTES:
            raise RequestError(f"the files of a job may have at most {MAX_PROJECT_BYTES // 10**6} MB")
        if message.last:
            return message.job_id, data
