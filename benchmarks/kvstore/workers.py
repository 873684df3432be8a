"""paramserver's two kinds of `Worker`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np

import paramserver as ps
from benchmarks.kvstore.plan import EPSILON, LEARNING_RATE, Load, Setup
from benchmarks.kvstore.process import Array, first_theta, pause
from paramserver.v1 import pull_push_pb2 as api
from paramserver.v1.pull_push_pb2_grpc import ParameterServiceStub
from paramserver.wire.transport import shared_memory
from paramserver.wire.transport.grpc_channels import open_channel

_NAME = "kvstore"
#: MXNet's `dist_async` applies each push in full. With SGD, so does a sum. With Adagrad, MXNet takes a step for each
#: push, and paramserver one for the sum of a round.
_REDUCE = {"sync": "mean", "async": "sum"}


class ConnectWorker:
    """Uses `ps.connect`. Only the system `shm` shares memory with the servers."""

    def __init__(self, system: str, setup: Setup, address: str, rank: int) -> None:
        # `connect` has no setting for the transport.
        shared_memory.AVAILABLE = system == "shm"
        settings: dict[str, Any] = {"mode": setup.mode, "optimizer": setup.optimizer, "learning_rate": LEARNING_RATE}
        settings["reduce"] = _REDUCE[setup.mode]
        if setup.optimizer == "adagrad":
            settings |= {"epsilon": EPSILON, "initial_accumulator": 0.0}
        self._tables = [f"t{number}" for number in range(setup.tensors)]
        if not setup.dim:
            settings["init"] = first_theta(setup)
        elif rank == 0:
            first = {"keys": np.arange(setup.size), "rows": np.zeros((setup.size, setup.dim), np.float32)}
            settings["tables"] = dict.fromkeys(self._tables, ps.Table(setup.dim, scale=0.01))
            settings["init"] = {f"{table}.{part}": values for table in self._tables for part, values in first.items()}
        self._server = ps.connect(address, _NAME, workers=setup.workers, rank=rank, **settings)
        self._steps = self._server.steps()
        next(self._steps)
        shares_memory = "memfd:" in Path("/proc/self/maps").read_text(encoding="utf-8")
        assert shares_memory == (system == "shm"), "the transport is wrong"
        #: Kept until the next step, as a program would keep them.
        self._pulled: dict[str, Array] = {}

    def dense_step(self, load: Load) -> None:
        self._pulled = self._server.pull()
        self._server.push(self._pulled)
        pause(load)
        next(self._steps)

    def rows_step(self, _load: Load, keys: Array, gradient: Array) -> None:
        self._pulled = self._server.pull(rows=dict.fromkeys(self._tables, keys))
        self._server.push(dict.fromkeys(self._tables, (keys, gradient)))
        next(self._steps)

    def finish(self) -> None:
        pass

    def result(self, keys: Array | None) -> Array:
        return self._server.pull()["w0"] if keys is None else self._server.pull(rows={"t0": keys})["t0"]


class UnaryWorker:
    """Uses the calls Pull and Push, with tensors as bytes."""

    def __init__(self, setup: Setup, address: str, rank: int) -> None:
        channel = open_channel(address, [("grpc.max_receive_message_length", -1)])
        self._stub: Any = ParameterServiceStub(channel)  # type: ignore[no-untyped-call]
        self._rank = rank
        create = api.CreateRequest(
            name=_NAME, rank=rank, workers=setup.workers, mode=setup.mode, learning_rate=LEARNING_RATE, dtype="float32"
        )
        create.settings_json = json.dumps({"reduce": _REDUCE[setup.mode]})
        _fill(create.init, first_theta(setup))
        self._stub.Create(create, wait_for_ready=True)
        self._pull()

    def _pull(self) -> None:
        self._pulled = self._stub.Pull(api.PullRequest(name=_NAME, rank=self._rank, as_bytes=True))
        self._theta = {name: np.frombuffer(tensor.data, np.float32) for name, tensor in self._pulled.theta.items()}

    def dense_step(self, load: Load) -> None:
        push = api.PushRequest(name=_NAME, rank=self._rank, step=self._pulled.step, version=self._pulled.version)
        _fill(push.gradient, self._theta)
        response = self._stub.Push(push)
        assert response.counted, response.reason
        pause(load)
        self._pull()

    def rows_step(self, _load: Load, _keys: Array, _gradient: Array) -> None:
        raise NotImplementedError("the unary calls do not support tables")

    def finish(self) -> None:
        pass

    def result(self, _keys: Array | None) -> Array:
        return self._theta["w0"]


def _fill(tensors: Any, arrays: dict[str, Array]) -> None:
    for name, values in arrays.items():
        tensors[name].shape.append(values.size)
        tensors[name].data = values.tobytes()
