"""One rank of a program with a constant gradient, which `benchmarks.rounds --programs` starts.

python -m benchmarks.program connect|unary ADDRESS SIZE WORKERS ROUNDS RANK
"""

from __future__ import annotations

import sys

import numpy as np

import paramserver as ps
from benchmarks.constant import VALUE
from paramserver.v1 import pull_push_pb2 as api
from paramserver.v1.pull_push_pb2_grpc import ParameterServiceStub
from paramserver.wire.transport.address import addresses_of
from paramserver.wire.transport.grpc_channels import open_channel

NAME, RATE = "rounds", 0.01


def with_connect(address: str, size: int, workers: int, rounds: int, rank: int) -> None:
    """Pull and push in every step."""
    init, gradient = {"theta": np.ones(size, np.float32)}, {"theta": np.full(size, VALUE, np.float32)}
    with ps.connect(address, NAME, init=init, workers=workers, rank=rank, steps=rounds, learning_rate=RATE) as server:
        for _ in server.steps():
            theta = server.pull()["theta"]
            server.push(gradient)
    assert theta[-1] < 1


def with_unary_calls(address: str, size: int, workers: int, rounds: int, rank: int) -> None:
    """Do the same with tensors as bytes."""
    gradient = np.full(size, VALUE, np.float32)
    create = api.CreateRequest(name=NAME, workers=workers, rank=rank, steps=rounds, learning_rate=RATE, dtype="float32")
    create.init["theta"].CopyFrom(api.Tensor(shape=[size], data=np.ones(size, np.float32).tobytes()))
    with open_channel(addresses_of(address)[0], [("grpc.max_receive_message_length", -1)]) as channel:
        server = ParameterServiceStub(channel)  # type: ignore[no-untyped-call]
        server.Create(create)
        while not (pulled := server.Pull(api.PullRequest(name=NAME, rank=rank, as_bytes=True))).ended:
            theta = np.frombuffer(pulled.theta["theta"].data, np.float32)
            push = api.PushRequest(name=NAME, rank=rank, step=pulled.step, version=pulled.version)
            push.gradient["theta"].shape.append(size)
            push.gradient["theta"].data = gradient.tobytes()
            server.Push(push)
    assert theta[-1] < 1


if __name__ == "__main__":
    {"connect": with_connect, "unary": with_unary_calls}[sys.argv[1]](sys.argv[2], *map(int, sys.argv[3:]))
