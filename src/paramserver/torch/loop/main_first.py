"""`paramserver.torch.main_first`, and `run.broadcast` outside a loop, where there are no rounds."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from paramserver.torch.loop.early_exit import script_frame
from paramserver.torch.loop.guards.bytecode import line_of
from paramserver.torch.loop.loop import Loop
from paramserver.torch.loop.parts.rounds import encoded
from paramserver.torch.loop.replica import process
from paramserver.torch.loop.replica.replica import find_server, replicas, script_service
from paramserver.torch.loop.state.state_file import loads
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.child_process import NAME_VARIABLE
from paramserver.wire.errors import NotReady, RequestError, Unreachable
from paramserver.wire.transport.data_channel import MAX_ATTACHED_BYTES

_POLL_INTERVAL_S = 0.05
_RPC_TIMEOUT_S = 30.0

#: The most recent loop, if a worker started this process. Earlier loops are not kept, so their memory can be freed.
last_loop: list[Loop] = []

#: The values of `broadcast_outside_loops`, by block. Later loops pass them to a server that was restarted.
broadcasts: dict[str, bytes] = {}

#: How often this process has reached each block before each loop.
_block_visits = Counter[tuple[int, str]]()


@contextmanager
def main_first() -> Iterator[None]:
    """Let the main process run a block first, while the others wait. Then they run it too.

    Use it before `join` for a download, and after the loop to save a file that all processes load. In both cases, one
    process on every other machine also runs it before the others there. If a process dies in the block, another takes
    its place, and finds whatever files it has left.

    Example:
        >>> from paramserver.torch import main_first
        >>> with main_first():
        ...     print("download the data, unless it is there")
        download the data, unless it is there
    """
    find_server(None)
    if not process.JOB_ID:
        yield
    elif last_loop and last_loop[0].has_rounds:
        loop = last_loop[0]
        if not (is_main := loop.ask_is_main()):
            loop.broadcast(None, "main_first")
        yield
        if is_main:
            loop.broadcast(None, "main_first")
    else:
        with _block(line_of(script_frame()), b""):
            yield


def broadcast_outside_loops(value: Any, loop: Loop) -> Any:
    """Return the value of the main process, after a loop.

    Raises:
        RequestError: if it is too large, or the server does not have it.
    """
    if not process.JOB_ID:
        return value
    offered = encoded(value) if loop.peers.is_main else b""
    if (size := sum(map(len, (offered, *broadcasts.values())))) > MAX_ATTACHED_BYTES:
        raise RequestError(f"the values of run.broadcast take {size:,} bytes, but {MAX_ATTACHED_BYTES:,} are allowed")
    with _block("broadcast", offered) as shared:
        if not (shared or offered):
            raise RequestError(
                "run.broadcast has no value, because the main process has not made this call, or the server was "
                "restarted since. All processes must make the call"
            )
        return loads(shared or offered, loop.state.objects.device)


@contextmanager
def _block(name: str, value: bytes) -> Iterator[bytes]:
    """Wait for this process's turn, and yield the value of the first process; see `server.script_engine.blocks`."""
    _block_visits[len(replicas), name] += 1
    caller = pb.Caller(job_id=process.JOB_ID, process=os.environ[NAME_VARIABLE], loop=len(replicas))
    request = pb.RunBlockRequest(caller=caller, block=f"{len(replicas)} {name} {_block_visits[len(replicas), name]}")
    if (shared := _poll_server(request)) or value:
        broadcasts[request.block] = shared or value
    try:
        yield shared
    finally:
        request.is_done = True
        request.value = value
        _poll_server(request)


def _poll_server(request: pb.RunBlockRequest) -> bytes:
    # Retry without a timeout: the worker ends this process if the job or the server is gone.
    while True:
        with suppress(Unreachable, NotReady), script_service(find_server(None)) as stub:
            while True:
                answer = stub.RunBlock(request, timeout=_RPC_TIMEOUT_S)
                if answer.HasField("value"):
                    return bytes(answer.value)
                time.sleep(_POLL_INTERVAL_S)
        time.sleep(_POLL_INTERVAL_S)
