"""With `wire.pull` in 8 or 4 bits, workers follow the server's θ by its changes."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from paramserver.server.partition.store import Store
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.codecs import pull_codecs
from paramserver.wire.tensors.layout import GRID, Layout
from paramserver.worker.exchange.server import Server
from tests.support.server.several_servers import train

STEPS = 9


def make_job(pull: str) -> Job:
    return Job.from_dict(
        {
            "task": {"use": "mlp", "options": {"hidden": [40, 40], "activation": "tanh"}},
            "data": {"source": "tests.support.workloads.models:points", "shards": 2, "batch_size": 8},
            "train": {"steps": STEPS},
            "wire": {"pull": pull},
        }
    )


def test_a_change_is_applied_once_and_only_to_the_version_before_it() -> None:
    layout, rng = Layout([("w", (GRID + 301,))], "float32"), np.random.default_rng(0)
    _, changes = pull_codecs(make_job("int4"), layout)
    assert changes is not None
    own, change = rng.normal(size=(2, layout.size)).astype(np.float32)
    exact = own + change / 1000
    coded = changes.round(theta := exact.copy(), own.copy(), version=6)
    assert coded is not None
    assert 0 < np.abs(theta - exact).max() < np.abs(change).max() / 1000 / 6
    (server := Server(Mock())).hold(layout, own, None, changes)
    server.on_layout(pb.Layout())
    server.on_work(pb.Work(version=5, last=True), own.copy().data.cast("B"))
    for _ in range(2):
        server.on_work(pb.Work(version=6, is_change=True), coded[:1000].data)
        server.on_work(pb.Work(version=6, is_change=True, offset=1000, last=True), coded[1000:].data)
        assert own.tobytes() == theta.tobytes()
    with pytest.raises(ProtocolError, match="the change to version 8, but θ has version 6"):
        server.on_work(pb.Work(version=8, is_change=True, last=True), coded.data)


@pytest.mark.exhaustive
@pytest.mark.parametrize("servers", [1, 2])
def test_after_the_first_version_all_servers_send_only_changes(monkeypatch: pytest.MonkeyPatch, servers: int) -> None:
    full_versions, on_work = set(), Server.on_work

    def watch(server: Server, work: pb.Work, payload: Any) -> None:
        if payload.nbytes and not work.is_change:
            full_versions.add(work.version)
        on_work(server, work, payload)

    exact = train(monkeypatch, make_job("full"), servers)
    monkeypatch.setattr(Server, "on_work", watch)
    # A change of several messages would otherwise need millions of parameters.
    in_messages = Store._change_messages
    monkeypatch.setattr(Store, "_change_messages", lambda store, last, change, _: in_messages(store, last, change, 300))
    found = train(monkeypatch, make_job("int8"), servers)
    assert full_versions == {0}
    assert found != exact
    for name, values in exact.items():
        np.testing.assert_allclose(np.frombuffer(found[name], "<f4"), np.frombuffer(values, "<f4"), atol=0.01)
