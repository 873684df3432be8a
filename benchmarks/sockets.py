"""The same round over bare TCP sockets: the time that a parameter server cannot beat by much.

It moves the same bytes and adds them up with numpy. It checks nothing, and hangs if a process dies.
"""

from __future__ import annotations

import multiprocessing
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.system.sockets import disable_pacing

Array = NDArray[Any]

#: Below this many elements threads cost more than they save.
SMALL = 100_000


def time_sockets(size: int, workers: int, rounds: int) -> list[float]:
    """Return the seconds of each round of `size` float32 values over the loopback interface."""
    context = multiprocessing.get_context("spawn")
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(workers) as pool:
        port = listener.getsockname()[1]
        processes = [context.Process(target=_work, args=(port, size, rounds)) for _ in range(workers)]
        for process in processes:
            process.start()
        streams = [_without_delay(listener.accept()[0]) for _ in processes]
        gradients = [np.full(size, 0, np.float32) for _ in streams]
        theta, total = np.full(size, 0, np.float32), np.full(size, 0, np.float32)
        run = pool.map if size >= SMALL else map
        rounds_s = []
        for _ in range(rounds):
            started = time.perf_counter()
            list(run(_receive, streams, gradients))
            np.copyto(total, gradients[0])
            for gradient in gradients[1:]:
                np.add(total, gradient, out=total)
            np.multiply(total, 0.01 / workers, out=total)
            np.subtract(theta, total, out=theta)
            list(run(lambda stream: stream.sendall(theta.data), streams))
            rounds_s.append(time.perf_counter() - started)
        for stream in streams:
            stream.close()
        for process in processes:
            process.join()
    return rounds_s


def _work(port: int, size: int, rounds: int) -> None:
    gradient, theta = np.full(size, 1e-3, np.float32), np.full(size, 0, np.float32)
    with _without_delay(socket.create_connection(("127.0.0.1", port))) as stream:
        for _ in range(rounds):
            stream.sendall(gradient.data)
            _receive(stream, theta)


def _receive(stream: socket.socket, into: Array) -> None:
    view, done = into.data.cast("B"), 0
    while done < len(view):
        count = stream.recv_into(view[done:])
        if not count:
            raise ConnectionError("the other process has closed the connection")
        done += count


def _without_delay(stream: socket.socket) -> socket.socket:
    """Configure a socket as the server does."""
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    disable_pacing(stream)
    return stream
