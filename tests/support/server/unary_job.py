"""A client of pull_push.proto for tests, and a regression with its answer from a plain numpy loop."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import grpc
import numpy as np
import pytest
from numpy.typing import ArrayLike

from paramserver.v1 import pull_push_pb2 as api
from paramserver.v1.pull_push_pb2_grpc import ParameterServiceStub
from tests.support.processes.cluster import DEADLINE_S, Array, Control

#: A call counts as waiting if it has no answer after this many seconds.
BRIEF_S = 0.15


def tensor(values: ArrayLike) -> api.Tensor:
    return api.Tensor(shape=np.shape(values), values=np.ravel(values).tolist())


def w_of(pulled: api.PullResponse) -> list[float]:
    return list(pulled.theta["w"].values)


@contextmanager
def refused(code: str, text: str = "") -> Iterator[None]:
    """Expect a call to fail with this status code, and with a message that contains `text`."""
    with pytest.raises(grpc.RpcError) as caught:
        yield
    assert caught.value.code().name == code, caught.value.details()
    assert text in caught.value.details()


class UnaryJob:
    """The calls of all ranks of a job. By default, it has two ranks, w = (0, 0) and a learning rate of 1.

    Outside `sync`, the pushes of several ranks are added up, unless `settings` has `reduce`.

    Args:
        settings: for `settings_json`.
        fields: of `CreateRequest`.
    """

    def __init__(
        self, control: Control, name: str = "job", settings: Mapping[str, Any] | None = None, **fields: Any
    ) -> None:
        self.name = name
        #: Replace it after a restart of the server.
        self.control = control
        self._fields = {"name": name, "init": {"w": tensor([0, 0])}, "workers": 2, "learning_rate": 1, **fields}
        if fields.get("mode", "sync") != "sync" and self._fields["workers"] != 1:
            settings = {"reduce": "sum", **(settings or {})}
        if settings is not None:
            self._fields["settings_json"] = json.dumps(settings)

    @property
    def stub(self) -> ParameterServiceStub:
        return ParameterServiceStub(self.control.channel)

    def create(self, **changes: Any) -> UnaryJob:
        self.start_create(**changes).result()
        return self

    def start_create(self, **changes: Any) -> grpc.Future[api.CreateResponse]:
        return self.stub.Create.future(api.CreateRequest(**self._fields | changes), timeout=DEADLINE_S)

    def pull(self, rank: int | None = None, as_bytes: bool = False) -> api.PullResponse:
        return self.stub.Pull(api.PullRequest(name=self.name, rank=rank, as_bytes=as_bytes), timeout=DEADLINE_S)

    def waiting_pull(self, rank: int) -> grpc.Future[api.PullResponse]:
        """Start a pull, and check that it gets no answer for now."""
        call = self.stub.Pull.future(api.PullRequest(name=self.name, rank=rank), timeout=DEADLINE_S)
        with pytest.raises(grpc.FutureTimeoutError):
            call.result(BRIEF_S)
        return call

    def push(self, rank: int, pulled: api.PullResponse, w: ArrayLike | None = None, **changes: Any) -> api.PushResponse:
        """Push the gradient `w` for the step that was pulled."""
        fields = {"name": self.name, "rank": rank, "step": pulled.step, "version": pulled.version}
        if w is not None:
            fields["gradient"] = {"w": tensor(w)}
        return self.stub.Push(api.PushRequest(**fields | changes), timeout=DEADLINE_S)

    def step(self, rank: int, w: ArrayLike | None = None, **changes: Any) -> api.PullResponse:
        """Pull, push a gradient that must count, and return what was pulled."""
        pulled = self.pull(rank)
        reply = self.push(rank, pulled, w, **changes)
        assert reply.counted, reply.reason
        return pulled


def batch(rank: int, step: int) -> tuple[Array, Array]:
    """Return noisy examples, so that θ never settles. Ranks have different numbers of them."""
    rng = np.random.default_rng([rank, step])
    x = rng.normal(size=(3 + 4 * rank, 2))
    return x, x @ [2.0, -1.0] + rng.normal(size=len(x))


def regression_gradient(w: ArrayLike, rank: int, step: int) -> tuple[Array, int]:
    """Return the mean gradient of a batch, and the number of its examples."""
    x, y = batch(rank, step)
    return x.T @ (x @ w - y) / len(y), len(y)


def numpy_loop(steps: int, learning_rate: float) -> list[float]:
    """Return the result of the regression with two ranks."""
    w = np.zeros(2)
    for step in range(steps):
        (g0, n0), (g1, n1) = (regression_gradient(w, rank, step) for rank in (0, 1))
        w = w - (g0 * n0 + g1 * n1) * (1 / (n0 + n1)) * learning_rate
    return w.tolist()
