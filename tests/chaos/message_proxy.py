"""A proxy between workers and a server that loses or repeats messages.

`python -m tests.chaos.message_proxy --server ADDR --seed N --address-file PATH`. After SIGUSR1 it drops the
next push or answer and breaks the stream, as a broken connection does. After SIGUSR2 it sends the next one twice. The
seed chooses between push and answer.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import signal
from collections import deque
from pathlib import Path
from typing import Any

import grpc

from paramserver.system.linux.malloc import keep_freed_memory
from paramserver.system.new_files import write_text
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.grpc_channels import add_port, open_async_channel

SERVICE = "paramserver.v1.TrainingService"

#: Signals to lose and to repeat a message.
LOSE, REPEAT = signal.SIGUSR1, signal.SIGUSR2

OPTIONS = (("grpc.max_receive_message_length", 16 << 20), ("grpc.so_reuseport", 0))

Context = grpc.aio.ServicerContext[Any, Any]


class Lost(Exception):
    """A message was dropped, so the stream must end."""


class Faults:
    """Queues of requested faults, one for each direction."""

    def __init__(self, seed: int) -> None:
        self._chance = random.Random(seed)
        self._due: dict[str, deque[signal.Signals]] = {"up": deque(), "down": deque()}

    def ask(self, kind: signal.Signals) -> None:
        """Request a fault for one of the next messages."""
        self._due[self._chance.choice(["up", "down"])].append(kind)

    def copies(self, direction: str, data: bytes) -> int:
        """Return how many times to forward a message.

        Raises:
            Lost: if the message is to be dropped.
        """
        due = self._due[direction]
        if not due or not _matters(direction, data):
            return 1
        kind = due.popleft()
        print(f"{'lose' if kind is LOSE else 'repeat'} a message {direction}", flush=True)
        if kind is LOSE:
            raise Lost
        return 2


def _matters(direction: str, data: bytes) -> bool:
    """Return whether training depends on the message. Greetings and heartbeats do not count."""
    if direction == "up":
        message = pb.TrainRequest.FromString(data)
        return any(message.HasField(kind) for kind in ("push", "pushes", "pull", "pull_rows", "push_rows"))
    message_down = pb.TrainResponse.FromString(data)
    return message_down.HasField("work") or message_down.HasField("rows")


def _without_other_channels(data: bytes) -> bytes:
    """Remove the offer of faster channels from a server message, because they would bypass the proxy."""
    message = pb.TrainResponse.FromString(data)
    if not message.HasField("welcome"):
        return data
    message.welcome.port = 0
    return message.SerializeToString()


class Proxy:
    """Forwards each training stream to the server."""

    def __init__(self, server: str, faults: Faults) -> None:
        self._server = server
        self._faults = faults

    async def train(self, _requests: Any, context: Context) -> None:
        """Forward one stream until one end closes it."""
        async with open_async_channel(self._server, OPTIONS) as channel:
            call: Any = channel.stream_stream(f"/{SERVICE}/Train")()
            pumps = [asyncio.create_task(self._up(context, call)), asyncio.create_task(self._down(call, context))]
            try:
                await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for pump in pumps:
                    pump.cancel()
                ended = call.done()
                call.cancel()
            if ended and await call.code() is grpc.StatusCode.OK:
                return
            code = await call.code() if ended else grpc.StatusCode.UNAVAILABLE
            details = await call.details() if ended else "the connection was lost"
            await context.abort(code, details)

    async def _up(self, context: Context, call: Any) -> None:
        with contextlib.suppress(Lost, grpc.RpcError, asyncio.InvalidStateError):
            while (data := await context.read()) is not grpc.aio.EOF:
                for _ in range(self._faults.copies("up", data)):
                    await call.write(data)

    async def _down(self, call: Any, context: Context) -> None:
        with contextlib.suppress(Lost, grpc.RpcError, asyncio.InvalidStateError):
            while (data := await call.read()) is not grpc.aio.EOF:
                data = _without_other_channels(data)
                for _ in range(self._faults.copies("down", data)):
                    await context.write(data)


async def _serve(server: str, seed: int, address_file: Path) -> None:
    faults = Faults(seed)
    for number in (LOSE, REPEAT):
        asyncio.get_running_loop().add_signal_handler(number, faults.ask, number)
    proxy = grpc.aio.server(options=OPTIONS)
    handler: grpc.RpcMethodHandler[Any, Any] = grpc.stream_stream_rpc_method_handler(Proxy(server, faults).train)
    proxy.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, {"Train": handler}),))
    port = add_port(proxy, "127.0.0.1:0")
    await proxy.start()
    write_text(address_file, f"127.0.0.1:{port}")
    await proxy.wait_for_termination()


def main() -> None:
    """Run until the process is killed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", required=True, metavar="ADDR")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--address-file", type=Path, required=True, metavar="PATH")
    arguments = parser.parse_args()
    keep_freed_memory()
    asyncio.run(_serve(arguments.server, arguments.seed, arguments.address_file))


if __name__ == "__main__":
    main()
