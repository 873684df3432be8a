"""Streams the state directories of all servers. Once the files are open, a slow caller blocks nothing."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing, closing

import grpc

from paramserver.server.controller.remote.remote_partition import OPTIONS
from paramserver.server.follower.follower import Follower
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.rpc.caller import AbortOnError, Context, caller_address
from paramserver.server.storage.open_files import OpenFiles
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.errors import RequestError, Unreachable, from_rpc_error
from paramserver.wire.logs import event
from paramserver.wire.security.keys import own_key
from paramserver.wire.security.named_keys import signer_of
from paramserver.wire.transport.grpc_channels import open_async_channel

log = logging.getLogger(__name__)

SERVICE = "paramserver.v1.BackupService"

#: The messages of one server. Its files are open once the first one has been read.
_BackupStream = AsyncGenerator[pb.BackupResponse, None]


class BackupService(rpc.BackupServiceServicer):
    """Serves `paramserver backup`. On a follower, the caller is the coordinator."""

    def __init__(self, jobs: JobManager | Follower) -> None:
        self._jobs = jobs

    async def Backup(self, request: pb.BackupRequest, context: Context) -> AsyncIterator[pb.BackupResponse]:
        """Stream the files of this server and of its followers."""
        jobs = self._jobs
        streams = {0: self._local_stream()}
        gaps = []
        # Unless the caller accepts a missing server, the error makes it try again.
        tolerated = (Unreachable,) if request.accepts_missing_servers else ()
        async with AbortOnError(context), AsyncExitStack() as opened:
            async with AsyncExitStack() as held:
                if isinstance(jobs, JobManager):
                    try:
                        gaps.append(await held.enter_async_context(jobs.pin_snapshot()))
                    except tolerated as error:
                        gaps.append(f"a new snapshot: {error}")
                    streams |= dict(enumerate(map(_follower_stream, jobs.followers.addresses), start=1))
                elif not request.is_from_coordinator:
                    raise RequestError(f"this is {jobs.place}: name the coordinator (partition 0) instead")
                first_messages = {}
                for partition, stream in streams.items():
                    await opened.enter_async_context(aclosing(stream))
                    try:
                        first_messages[partition] = await anext(stream)
                    except tolerated as error:
                        gaps.append(f"the files of partition {partition}: {error}")
            address = caller_address(context)
            log.info("a backup was started by %s", address, extra=event("backup_started", address=address))
            total_bytes = sum(message.total_bytes for message in first_messages.values())
            yield pb.BackupResponse(signer=first_messages[0].signer, total_bytes=total_bytes, gaps=filter(None, gaps))
            for partition in first_messages:
                async for piece in streams[partition]:
                    if len(streams) > 1 and piece.path:
                        piece.path = f"server-{partition}/{piece.path}"
                    yield piece

    async def _local_stream(self) -> _BackupStream:
        if (directory := self._jobs.directory) is None:
            server = self._jobs.place if self._jobs.place.partitions > 1 else "this server"
            raise RequestError(f"{server} saves nothing that could be backed up: start it without --no-state")
        with closing(OpenFiles(directory.path)) as files:
            await files.open_all()
            key = own_key()
            yield pb.BackupResponse(signer=signer_of(key) if key else "", total_bytes=files.nbytes)
            async for path, payload in files.pieces():
                yield pb.BackupResponse(path=path, payload=payload)
            for error in files.errors.values():
                yield pb.BackupResponse(gaps=[error])


async def _follower_stream(follower: str) -> _BackupStream:
    # Use a separate connection, so that commands never queue behind file transfers.
    async with open_async_channel(follower, (*OPTIONS, ("grpc.use_local_subchannel_pool", 1))) as channel:
        call = rpc.BackupServiceStub(channel).Backup(pb.BackupRequest(is_from_coordinator=True))  # type: ignore[no-untyped-call]
        try:
            async for reply in call:
                yield reply
        except grpc.RpcError as error:
            raise from_rpc_error(error, follower) from None
        finally:
            call.cancel()
