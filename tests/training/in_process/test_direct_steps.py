"""Direct steps in the calling process give the same results and errors as steps that use messages."""

from __future__ import annotations

import gc
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.training.in_process.direct_steps import DirectSteps
from tests.support.jobs import make_job
from tests.support.server.in_process import Training, at_once


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "sections",
    [
        {"data": {"batch_size": 30, "shards": 3}},
        {"train": {"steps": 30, "mode": "async"}},
        {"train": {"steps": 30, "mode": "ssp", "staleness": 0}},
        {"train": {"steps": 10, "local_steps": 3, "aggregate": "median"}},
        {"train": {"steps": 30, "backup_workers": 2}},
        {"data": {"validation": "builtin:linear", "validate_every": 2}, "train": {"epochs": 9}},
        {"wire": {"push": "int8"}},
        {"train": {"steps": 10, "refuse_norm": 100.0}},
    ],
    ids=str,
)
def test_direct_steps_match_steps_with_messages_bit_for_bit(
    sections: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[int] = []
    work = DirectSteps.work
    monkeypatch.setattr(DirectSteps, "work", lambda *arguments: (steps.append(1), work(*arguments)))
    job = make_job(**sections)
    expected = Training(job).finish(at_once)
    result = ps.train(job, workers=0)
    # In these jobs, the last parameters are the best ones.
    assert {name: value.tolist() for name, value in result.theta.items()} == {
        name: value.tolist() for name, value in expected.theta.items()
    }
    assert [point.loss for point in result.history] == [point.loss for point in expected.controller.history.after(0)]
    is_plain = "wire" not in sections and "refuse_norm" not in sections.get("train", {})
    assert bool(steps) == is_plain


class Faulty:
    """Fails in its fifth step."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def init(self, _rng: Any, batch: ps.Batch) -> dict[str, Any]:
        return {"w": np.zeros(2, batch.x.dtype)}

    def loss_and_grad(self, params: dict[str, Any], _batch: ps.Batch) -> Any:
        gradient = -np.ones_like(params["w"])
        if params["w"][0] > 0.35:
            gradient[1] = self.value
        return 1.0, gradient if self.value is None else {"w": gradient}


@pytest.mark.parametrize(
    ("value", "error", "message"),
    [
        (np.inf, ps.JobFailed, r"step 4: gradient 'w' holds inf"),
        (None, ps.ModelError, "the gradient is"),
        ("x", ps.ModelError, r"shard 0, step 4: Faulty\.loss_and_grad raised ValueError"),
    ],
)
def test_a_step_that_fails_is_explained(value: Any, error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        ps.train(Faulty(value), (np.ones((20, 1)), np.ones(20)), workers=0, epochs=10)


def test_an_interruption_in_the_model_leaves_no_task_behind(capfd: pytest.CaptureFixture[str]) -> None:
    class Interrupted(Faulty):
        def loss_and_grad(self, params: dict[str, Any], batch: ps.Batch) -> Any:
            if params["w"][0] > self.value:
                raise KeyboardInterrupt
            return super().loss_and_grad(params, batch)

    # Interrupt the first step, which uses a message, and a later one.
    for value in (-1.0, 0.2):
        with pytest.raises(KeyboardInterrupt):
            ps.train(Interrupted(value), (np.ones((20, 1)), np.ones(20)), workers=0, epochs=10)
        gc.collect()
    assert capfd.readouterr() == ("", "")


def test_several_threads_train_one_class() -> None:
    x = np.random.default_rng(0).normal(size=(50, 2))

    def train(_: int) -> str:
        return ps.train(Faulty(0.0), (x, x[:, 0]), workers=0, epochs=3).theta_sha256

    with ThreadPoolExecutor(4) as threads:
        assert len({*threads.map(train, range(8))}) == 1
