"""Programs, `train` and job files all refuse groups and options of schedules that would have no effect."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import paramserver as ps
from paramserver.wire.job.program import program_job

X = np.random.default_rng(0).normal(size=(32, 2))
DATA = X, (X[:, 0] > 0).astype(int)
STEP = {"schedule": "step", "decay_steps": 2}


def groups(*patterns: list[str]) -> dict[str, Any]:
    return {"groups": [{"tensors": each, "learning_rate": 0.01} for each in patterns]}


@pytest.mark.parametrize(
    ("settings", "told"),
    [
        (groups(["bias"]), "no tensor matches bias; found: [wb], [wb]"),
        (groups(["w", "c*"]), r"no tensor matches c\*;"),
        (groups(["*"], ["b"]), r"the group of b has no effect, .* b uses the group of \*"),
        (groups(["w"], ["w"]), "the group of w has no effect"),
        (groups(["w"], ["b"], ["*"]), r"the group of \* has no effect"),
        ({"groups": [{"tensors": ["b"], "average": True}, {"tensors": ["b*"]}]}, "b is already averaged"),
        ({"decay_steps": 2}, "decay_steps = 2 needs schedule = 'step', found 'constant'"),
        ({"decay_rate": 0.5, "schedule": "cosine"}, "decay_rate = 0.5 needs schedule = 'step', found 'cosine'"),
        ({"final_learning_rate": 0.01}, "final_learning_rate = 0.01 needs schedule = 'cosine', found 'constant'"),
        ({"final_learning_rate": 0.01, **STEP}, "final_learning_rate = 0.01 needs schedule = 'cosine', found 'step'"),
    ],
)
def test_connect_and_train_give_the_same_refusal(settings: dict[str, Any], told: str) -> None:
    init = {"w": np.zeros(2), "b": np.zeros(1)}
    with pytest.raises(ps.JobError, match=told):
        ps.connect("127.0.0.1:1", "job", init=init, rank=0, workers=1, steps=4, timeout_s=1, **settings)
    with pytest.raises(ps.RequestError, match=told):
        ps.train("logistic_regression", DATA, workers=0, **settings)


def test_a_job_file_refuses_a_decay_without_its_schedule(tmp_path: Path) -> None:
    path = tmp_path / "job.toml"
    path.write_text('task.use = "mlp"\ndata.source = "rows.csv"\noptimizer.decay_steps = 2\n')
    with pytest.raises(ps.JobError, match="decay_steps = 2 needs schedule = 'step'"):
        ps.Job.from_toml(path)


def test_another_schedule_replaces_that_of_a_job_with_its_options() -> None:
    job = ps.train("linear_regression", "builtin:linear", workers=0, steps=4, **STEP).job
    expected = ps.train("linear_regression", "builtin:linear", workers=0, steps=4, schedule="cosine")
    assert ps.train(job, workers=0, schedule="cosine").theta_sha256 == expected.theta_sha256


def test_another_schedule_replaces_an_inherited_one_with_its_options(tmp_path: Path) -> None:
    data = {"user": np.arange(32) % 5, "y": DATA[1]}
    train = partial(ps.train, "sparse_logistic_regression", pd.DataFrame(data), label="y", hash=["user"], workers=0)
    train(steps=4, optimizer="adagrad", run=tmp_path, **STEP)
    optimizer = train(steps=4, start=tmp_path, schedule="cosine").job.optimizer
    assert (optimizer.name, optimizer.schedule, optimizer.decay_steps) == ("adagrad", "cosine", 0)


@pytest.mark.parametrize(
    ("wrong", "told", "right"),
    [
        ("emb.rows", "write its name alone: 'emb'", "emb"),
        ("head", r"found: head\.weight, .* and 995 more\. A pattern must match a whole name", "head*"),
        ("w[0]", r"write \? for each bracket", "w?0?"),
    ],
)
def test_the_advice_for_a_pattern_works(wrong: str, told: str, right: str) -> None:
    shapes = dict.fromkeys([*(f"block{number}" for number in range(1000)), "head.weight", "w[0]"], (1,))
    tables = {"emb": ps.Table(2)}
    with pytest.raises(ps.JobError, match=told):
        program_job(shapes, tables, 1, True, groups([wrong]))
    program_job(shapes, tables, 1, True, groups([right]))


def test_groups_and_their_patterns_may_overlap() -> None:
    program_job({"w": (1,), "b": (1,)}, {}, 1, True, groups(["b", "b*"], ["b", "*"]))


def test_patterns_that_would_take_long_to_check_are_refused() -> None:
    with pytest.raises(ps.JobError, match="too many or too long"):
        program_job({"w": (1,)}, {}, 1, True, groups(*([f"*{number}"] for number in range(10_000))))
