"""The `piecewise` schedule gives the rates of PyTorch's `LambdaLR`, for any number of points up to the limit."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.wire.limits import MAX_COUNT, MAX_JOB_CHARS, MAX_SCHEDULE_POINTS
from tests.support.workloads.counting import ONE, connect, count

POINTS = [(2, 0.0), (5, 1.5), (6, 0.0), (7, 0.0), (11, 0.1)]
PIECEWISE = {"schedule": "piecewise", "points": POINTS}


def factor(step: int) -> float:
    return float(np.interp(step, *zip(*POINTS, strict=True)))


@pytest.mark.parametrize(
    ("name", "options"),
    [("SGD", {"momentum": 0.9}), ("Adam", {}), ("AdamW", {}), ("Adagrad", {"epsilon": 1e-10}), ("RMSprop", {})],
)
def test_it_equals_lambda_lr_also_in_a_group_and_after_an_extension(
    address: str, name: str, options: dict[str, Any]
) -> None:
    torch = pytest.importorskip("torch")
    init = {"w": np.array([1.0, -2.0]), "b": np.array([3.0])}
    tensors = {key: torch.tensor(values) for key, values in init.items()}
    groups = [{"params": [tensors["w"]]}, {"params": [tensors["b"]], "lr": 0.02}]
    optimizer = getattr(torch.optim, name)(groups, lr=0.1, weight_decay=0.1, **options if name == "SGD" else {})
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
    settings = {"optimizer": name.lower(), "learning_rate": 0.1, "weight_decay": 0.1, **options, **PIECEWISE}
    settings["groups"] = [{"tensors": ["b"], "learning_rate": 0.02}]
    for steps in (4, 15):
        with connect(address, f"piecewise-{name}", init=init, steps=steps, **settings) as server:
            for step in server.steps():
                server.push({key: values**3 - step for key, values in server.pull().items()})
                for tensor in tensors.values():
                    tensor.grad = tensor**3 - step
                optimizer.step()
                scheduler.step()
            for key, values in server.pull().items():
                np.testing.assert_allclose(values, tensors[key].numpy(), rtol=1e-12)
    assert scheduler.last_epoch == 15


def test_in_async_a_step_is_as_many_updates_as_there_are_workers(address: str) -> None:
    settings = {"mode": "async", "workers": 3, "rank": None, "steps": None, "updates": 20, **PIECEWISE}
    _, total = count(address, "piecewise-async", **settings)
    assert total == pytest.approx(sum(factor(update // 3) for update in range(20)))


def test_set_scales_the_whole_schedule(address: str) -> None:
    with connect(address, "piecewise-set", steps=10, **PIECEWISE) as server, ps.Client(address) as client:
        for step in server.steps():
            if step == 4:
                client.set(learning_rate=0.5)
            server.push(ONE)
        expected = sum(factor(step) * (1 if step < 4 else 0.5) for step in range(10))
        assert server.pull()["w"][0] == pytest.approx(expected)


def test_the_most_points_work_and_are_never_printed(address: str) -> None:
    factors = np.random.default_rng(0).uniform(size=MAX_SCHEDULE_POINTS)
    points = np.column_stack([np.arange(MAX_SCHEDULE_POINTS), factors])
    _, total = count(address, "piecewise-long", schedule="piecewise", points=points)
    assert total == pytest.approx(factors[:5].sum())
    for settings, message in [({"schedule": "piecewise"}, "points has changed"), ({}, "needs schedule = 'piecewise'")]:
        with pytest.raises(ps.RequestError, match=message) as refusal:
            connect(address, "piecewise-long", points=points[1:], **settings)
        assert len(str(refusal.value)) < 500
    longest = [(MAX_COUNT, 1.2345678901234567e-100)] * MAX_SCHEDULE_POINTS
    assert len(json.dumps(longest)) < 0.9 * MAX_JOB_CHARS


def test_a_job_file_and_all_kinds_of_pairs_give_the_same_result(tmp_path: Path) -> None:
    path = tmp_path / "job.toml"
    path.write_text(
        'task.use = "linear_regression"\ndata.source = "builtin:linear"\n'
        'optimizer = { schedule = "piecewise", points = [[0, 0], [4, 0.5]] }\n'
    )
    job = ps.Job.from_toml(path)
    expected = ps.train(job, workers=0, steps=6).theta_sha256
    assert ps.train(job, workers=0, steps=6, schedule="constant").theta_sha256 != expected
    pairs: list[Any] = [((0, 0), (4, 0.5)), [(np.int64(0), np.float32(0)), np.array([4, 0.5])]]
    for points in pairs:
        assert ps.train(job, workers=0, steps=6, points=points).theta_sha256 == expected


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"points": []}, "'piecewise' needs points"),
        ({"schedule": "cosine"}, "needs schedule = 'piecewise', found 'cosine'"),
        ({"warmup_steps": 2}, "warmup_steps = 2 has no meaning"),
        ({"final_learning_rate": 0.01}, "needs schedule = 'cosine'"),
        ({"decay_steps": 2}, "needs schedule = 'step'"),
        ({"optimizer": "ftrl"}, "has no meaning for ftrl"),
        ({"optimizer": "lbfgs", "learning_rate": None}, "lbfgs"),
        ({"points": [1.0, 0.5]}, "pairs of step and factor"),
        ({"points": [(0, 1, 2)]}, "pairs of step and factor"),
        ({"points": [(0.5, 1)]}, "step 0.5 is not a whole number"),
        ({"points": [(-1, 1)]}, "step -1 is not a whole number"),
        ({"points": [(3, 1), (3, 0)]}, "step 3 follows step 3"),
        ({"points": [(0, -0.1)]}, "factor of step 0 is -0.1"),
        ({"points": [(0, np.nan)]}, "factor of step 0 is nan"),
        ({"points": [(0, np.inf)]}, "factor of step 0 is inf"),
        ({"points": [(0, "1")]}, "factor of step 0 is '1'"),
        ({"points": [(step, 1) for step in range(MAX_SCHEDULE_POINTS + 1)]}, "the limit is 20,000"),
    ],
)
def test_meaningless_settings_are_refused(address: str, settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ps.RequestError, match=message):
        connect(address, "piecewise-refused", **PIECEWISE | settings)
