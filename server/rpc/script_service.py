"""The service that script processes use to save, compare and load state, and to synchronise."""

from __future__ import annotations

import asyncio
import hashlib
import sys
import time
from collections.abc import AsyncIterator

from paramserver.server.engine import events as ev
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.rpc.caller import AbortOnError, Context, identity_of
from paramserver.server.script_controller.controller import ScriptController
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.errors import Busy, NotReady, Unreachable

SERVICE = "paramserver.v1.ScriptService"

#: An upload is aborted if the process sends nothing for this long.
UPLOAD_IDLE_TIMEOUT_S = 120.0

#: During a loop, a process waits this long to compare its state with that of the main process.
COMPARE_TIMEOUT_S = 10.0

_POLL_INTERVAL_S = 0.005


class ScriptService(rpc.ScriptServiceServicer):
    """Answers the processes of the running script."""

    def __init__(self, jobs: JobManager) -> None:
        self._jobs = jobs
        #: Chunks of the upload in progress. A newer upload clears this list, so only one upload is held in memory.
        self._upload_chunks: list[bytes] = []

    def _job(self, caller: pb.Caller) -> ScriptController:
        controller = self._jobs.controller
        if not isinstance(controller, ScriptController) or controller.job_id != caller.job_id:
            raise NotReady(f"the script {caller.job_id!r} is not running")
        return controller

    def _controller_for(self, caller: pb.Caller, context: Context) -> ScriptController:
        """Return the job of a process. Call this again after every wait, because another job may have begun."""
        controller = self._job(caller)
        controller.check_caller(caller.process, identity_of(context).name)
        return controller

    async def RunBlock(self, request: pb.RunBlockRequest, context: Context) -> pb.RunBlockResponse:
        """Let the main process run a block before the others."""
        async with AbortOnError(context):
            controller = self._job(request.caller)
            caller = request.caller
            key = identity_of(context)
            self._jobs.job_list.check_access(controller.job_id, key, computes=True)
            self._jobs.quotas.charge_memory(key.name, ("process", caller.process))
            self._jobs.quotas.charge_memory(key.name, ("block", request.block), len(request.value))
            controller.watch.note_waiting(caller.process, controller.clock())
            if not request.is_done:
                return pb.RunBlockResponse(value=controller.blocks.enter(caller.process, caller.loop, request.block))
            controller.blocks.leave(caller.process, request.block, request.value)
            return pb.RunBlockResponse(value=b"")

    async def SaveState(
        self, requests: AsyncIterator[pb.SaveStateRequest], context: Context
    ) -> AsyncIterator[pb.SaveStateResponse]:
        """Receive the main process's state, or compare another process's state against it."""
        async with AbortOnError(context):
            messages = aiter(requests)
            began = time.monotonic()
            offer = await _next_request(messages)
            self._jobs.quotas.charge_memory(
                identity_of(context).name, ("offer", offer.caller.process), offer.ByteSize()
            )
            while True:
                controller = self._controller_for(offer.caller, context)
                answer = controller.answer_offer(offer)
                if answer is not None:
                    break
                if (
                    not offer.is_last
                    and time.monotonic() > max(began, controller.state_saver.received_at) + COMPARE_TIMEOUT_S
                ):
                    answer = pb.SaveStateResponse()
                    break
                await asyncio.sleep(_POLL_INTERVAL_S + min(time.monotonic() - began, 10) / 100)
            # Clean up in a callback, because a cancelled call may never resume this generator.
            context.add_done_callback(lambda _context: controller.end_upload(offer))  # type: ignore[arg-type]
            yield answer
            if answer.send:
                await self._receive(controller, offer, messages, context)

    async def _receive(
        self,
        controller: ScriptController,
        offer: pb.SaveStateRequest,
        rest: AsyncIterator[pb.SaveStateRequest],
        context: Context,
    ) -> None:
        self._upload_chunks.clear()
        chunks = self._upload_chunks = []
        hasher = hashlib.sha256()
        began = time.monotonic()
        size = 0
        key = identity_of(context).limited_as(controller.owner)
        try:
            if controller.loops.open is not None:
                self._jobs.quotas.make_room(key, controller.loops.open.run)
            while True:
                message = await _next_request(rest)
                if self._controller_for(offer.caller, context) is not controller or chunks is not self._upload_chunks:
                    break
                chunks.append(message.payload)
                hasher.update(chunks[-1])
                size = size + sys.getsizeof(chunks[-1])
                controller.state_saver.received_at = time.monotonic()
                self._jobs.check_state(key, size)
                controller.watch.note_waiting(offer.caller.process, controller.state_saver.received_at)
                if message.last:
                    return controller.save(offer, [*chunks], hasher.hexdigest(), time.monotonic() - began)
            raise NotReady("the job has continued without this process")
        except Busy as error:
            # Fail the job, because every later upload would be rejected too.
            controller.feed(ev.Broken(str(error)))
            raise
        finally:
            chunks.clear()

    async def LoadState(self, request: pb.LoadStateRequest, context: Context) -> AsyncIterator[pb.LoadStateResponse]:
        """Stream the state that the process was told to load."""
        async with AbortOnError(context):
            controller = self._controller_for(request.caller, context)
            state = controller.loadable(request.caller.process, request.round)
            try:
                chunks = await self._jobs.persistence.loop_states.read(state)
            except NotReady:
                controller.loops.forget(state)
                raise
            for chunk in chunks:
                yield pb.LoadStateResponse(payload=chunk)


async def _next_request(messages: AsyncIterator[pb.SaveStateRequest]) -> pb.SaveStateRequest:
    try:
        async with asyncio.timeout(UPLOAD_IDLE_TIMEOUT_S):
            return await anext(messages)
    except (TimeoutError, StopAsyncIteration):
        raise Unreachable("the state did not arrive completely") from None
