"""The global gradient norm has the same bits as on one server, however θ is partitioned."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.wire.errors import JobError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array
from tests.support.server.several_servers import train


class Wide:
    """A made-up loss over tensors that are cut between servers, and within one."""

    def init(self, rng: np.random.Generator, batch: Any) -> dict[str, Array]:  # noqa: ARG002
        return {"a": rng.normal(size=90_000).astype(np.float32), "b": rng.normal(size=(200, 700)).astype(np.float32)}

    def loss_and_grad(self, params: dict[str, Array], batch: Any) -> tuple[float, dict[str, Array]]:
        shift = np.float32(batch.x.mean())
        grad = {name: value * np.float32(0.1) + shift for name, value in params.items()}
        return float(sum(np.square(g[:9]).sum() for g in grad.values())), grad


def make_job(task: str, feature: dict[str, Any]) -> Job:
    sections = {
        "task": {"use": task, "options": {"hidden": [3]} if task == "mlp" else {}},
        "data": {"source": "tests.support.workloads.models:points", "shards": 5, "batch_size": 8},
        "server": {"snapshot_every_s": 0.01},
    }
    base = {"steps": 4 if task != "mlp" else 8}
    return Job.from_dict(sections | feature | {"train": base | feature.get("train", {})})


@pytest.mark.long
def test_the_norm_of_a_median_has_the_bits_of_one_server(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    feature = {"train": {"aggregate": "median"}, "stop": {"tolerance": 1e-9}}
    wide = make_job("tests.server.follower.test_norms_on_several_servers:Wide", feature)
    one = train(monkeypatch, wide, 1)
    assert train(monkeypatch, wide, 2) == one
    assert train(monkeypatch, wide, 3, shares=True) == one
    # A small θ is cut anywhere, and one of the servers is killed.
    small = make_job("mlp", feature)
    actions = {3: lambda servers: servers.kill(1), 5: lambda servers: servers.kill_worker("a")}
    assert train(monkeypatch, small, 3, tmp_path, actions) == train(monkeypatch, small, 1)


@pytest.mark.parametrize(
    ("feature", "message"),
    [
        ({"train": {"aggregate": "krum.py:Krum"}}, "train.aggregate = 'krum.py:Krum' needs whole gradients"),
        ({"train": {"refuse_norm": 1.0}}, "train.refuse_norm = 1 needs whole gradients"),
        (
            {"optimizer": {"name": "lamb.py:Lamb"}},
            "each of the 2 servers holds a part of them: use 'sgd'",
        ),
        ({"wire": {"push": "top_k.py:TopK"}}, "use 'int8', or one server"),
        ({"wire": {"pull": "int4"}, "optimizer": {"clip_norm": 1.0}}, "with wire.pull = 'int4' needs whole gradients"),
    ],
)
def test_several_servers_refuse_options_that_need_whole_gradients(feature: dict[str, Any], message: str) -> None:
    tables = make_job("mlp", feature).model_dump()
    tables["server"]["servers"] = 2
    with pytest.raises(JobError, match=re.escape(message)):
        Job.from_dict(tables)
