"""The service with which the processes of a user's loop save, compare and load their state."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack

from paramserver.server.controller.job_manager import JobManager
from paramserver.server.controller.loop_controller import LoopController
from paramserver.server.rpc.caller import AbortOnError, Context
from paramserver.server.rpc.permissions import check_owner
from paramserver.server.storage.loop_states import SavedState, first_line
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.errors import NotReady, NotSaved, RequestError, Unreachable

log = logging.getLogger(__name__)

SERVICE = pb.DESCRIPTOR.services_by_name["LoopService"].full_name

CHUNK_BYTES = 1 << 20

#: A process that sends nothing of its state for this long is replaced by the next one that offers it.
SILENCE_S = 120.0

#: How long the other processes wait for the main process to offer its state.
MAIN_S = 10.0

#: Limits for `KeepOpen`: the number of names that are remembered, and the length of each.
MOST_NAMES, LONGEST_NAME = 10_000, 200


class LoopService(rpc.LoopServiceServicer):
    """Answers the processes of a user's loop."""

    def __init__(self, jobs: JobManager) -> None:
        self._jobs = jobs
        #: Held while an offer is decided and its state arrives. So the next offer is compared with that state.
        self._saving = asyncio.Lock()
        #: Until when each caller of `KeepOpen` needs the server, the last caller last.
        self._needed_until: dict[str, float] = {}

    def _check_owner(self, job_id: str, context: Context) -> None:
        if (record := self._jobs.job_list.get(self._run(job_id).job_id)) is not None:
            check_owner(context, record.name, record.key)

    def _run(self, job_id: str) -> LoopController:
        run = self._jobs.current_job(job_id)
        if not isinstance(run, LoopController):
            raise RequestError(f"job {job_id!r} is not a training loop of the user")
        return run

    async def SaveState(
        self, requests: AsyncIterator[pb.SaveStateRequest], context: Context
    ) -> AsyncIterator[pb.SaveStateResponse]:
        """Compare a state with the saved one, or take it if it is newer."""
        async with AbortOnError(context):
            messages = aiter(requests)
            offer = await _next(messages)
            self._check_owner(offer.job_id, context)
            state = SavedState(offer.round, offer.is_last, offer.digest[:64].hex())
            await self._let_main_go_first(offer, state)
            async with self._saving:
                run = self._run(offer.job_id)
                if run.saved is not None and run.saved[:2] >= state[:2]:
                    yield pb.SaveStateResponse(differs=run.saved[:2] == state[:2] and run.saved != state)
                    return
                yield pb.SaveStateResponse(send=True)
                began = time.monotonic()
                try:
                    await self._receive(run, state, messages)
                except OSError as error:
                    run.postpone_saving(time.monotonic() - began)
                    log.error("the state of job %s is not saved: %s", run.job_id, error)
                    run.disk_error = f"the server cannot write the state: {error.strerror or error}"
                    raise NotSaved(run.disk_error) from None
                run.state_saved(state, time.monotonic() - began)

    async def _let_main_go_first(self, offer: pb.SaveStateRequest, state: SavedState) -> None:
        """If states differ, that of the main process should count: it is the oldest, and the user has seen its log."""
        deadline = time.monotonic() + MAIN_S
        while time.monotonic() < deadline and not self._saving.locked():
            run = self._run(offer.job_id)
            if run.main in (None, offer.worker) or (run.saved is not None and run.saved[:2] >= state[:2]):
                return
            await asyncio.sleep(0.005)

    async def _receive(
        self, run: LoopController, state: SavedState, messages: AsyncIterator[pb.SaveStateRequest]
    ) -> None:
        with ExitStack() as stack:
            file = stack.enter_context(self._jobs.loop_states.writing(run.state_name))
            file.write(first_line(state))
            is_complete = False
            while not is_complete:
                message = await _next(messages)
                await asyncio.to_thread(file.write, message.payload)
                is_complete = message.last
            # Closing waits for the disk.
            await asyncio.to_thread(stack.pop_all().close)

    async def LoadState(self, request: pb.LoadStateRequest, context: Context) -> AsyncIterator[pb.LoadStateResponse]:
        """Stream the state of a round."""
        async with AbortOnError(context):
            self._check_owner(request.job_id, context)
            opened = self._jobs.loop_states.open(self._run(request.job_id).state_name)
            if opened is None:
                raise NotReady("no state is saved")
            with opened[1] as file:
                if opened[0].round != request.round:
                    raise NotReady(f"the saved state is that of round {opened[0].round}, not {request.round}")
                while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                    yield pb.LoadStateResponse(payload=chunk)

    async def KeepOpen(self, request: pb.KeepOpenRequest, _context: Context) -> pb.KeepOpenResponse:
        """Note for how long the caller needs the server, and return the same for all callers."""
        now, until = time.monotonic(), self._needed_until
        if name := request.name[:LONGEST_NAME]:
            until.pop(name, None)
            until[name] = now + request.seconds
        if len(until) > MOST_NAMES:
            del until[next(iter(until))]
        return pb.KeepOpenResponse(left_s={name: max(0.0, at - now) for name, at in until.items()})


async def _next(messages: AsyncIterator[pb.SaveStateRequest]) -> pb.SaveStateRequest:
    try:
        async with asyncio.timeout(SILENCE_S):
            return await anext(messages)
    except (TimeoutError, StopAsyncIteration):
        raise Unreachable("the state did not arrive completely") from None
