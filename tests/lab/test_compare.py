"""A comparison reports what its simulated runs did, also if they never reach the target."""

from __future__ import annotations

import csv
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps

X = np.random.default_rng(0).normal(size=(400, 5))
Y = X @ np.arange(5.0)
LINE: dict[str, Any] = {"optimizer": "sgd", "learning_rate": 0.05, "batch_size": 40}


class Line:
    """A model defined in this file. Other processes receive it with its code."""

    def init(self, rng: np.random.Generator, batch: ps.Batch) -> dict[str, Any]:
        print("a model may print")
        return {"w": rng.normal(size=batch.x.shape[1])}

    def loss_and_grad(self, params: dict[str, Any], batch: ps.Batch) -> tuple[float, dict[str, Any]]:
        error = batch.x @ params["w"] - batch.y
        return float(np.mean(error**2)), {"w": 2 * batch.x.T @ error / len(error)}


@pytest.mark.long
def test_the_time_to_a_target_is_that_of_the_first_version_that_reaches_it(tmp_path: Path) -> None:
    methods = {
        "sync": {},
        "backup worker": {"backup_workers": 1},
        "hopeless": {"learning_rate": 1e-9},
        "wild": {"learning_rate": 1e9},
    }
    found = ps.compare(
        methods,
        Line(),
        (X, Y),
        workers=[1, 1, 1, 5],
        target=0.1,
        seeds=[3],
        validate_every=1e-9,
        max_seconds=200,
        **LINE,
    )
    assert [(run.method, run.seed) for run in found.runs] == [(name, seed) for name in methods for seed in (3,)]
    for run in found.of("sync") + found.of("backup worker"):
        assert run.seconds == run.updates * (5 if run.method == "sync" else 1)
        assert len(run.curve) == run.updates, "no version is skipped, whichever worker is slow"
        assert all(score > 0.1 for _, score in run.curve[:-1])
        assert run.score <= 0.1
    first = found.of("sync")[0]
    real = ps.train(Line(), (X, Y), validation=0.2, workers=0, seed=3, steps=first.updates, **LINE)
    assert real.validations[-1].loss == pytest.approx(first.score, rel=1e-12)
    assert found.of("hopeless")[0].updates == 200 / 5
    for name in ("hopeless", "wild"):
        assert {run.seconds for run in found.of(name)} == {math.inf}
    assert "a finite number is expected" in found.of("wild")[0].reason
    lines = str(found).splitlines()
    assert [line.split("|")[3].strip() for line in lines[4:]] == ["never", "never"]
    assert [line.split("|")[4].strip() for line in lines[2:]] == ["1 of 1", "1 of 1", "0 of 1", "0 of 1"]
    found.to_csv(tmp_path / "runs.csv")
    with (tmp_path / "runs.csv").open() as file:
        assert [float(row["seconds"]) for row in csv.DictReader(file)] == [run.seconds for run in found.runs]
    pytest.importorskip("matplotlib")
    for name, start in {"a.png": b"\x89PNG", "a.pdf": b"%PDF", "a.svg": b"<?xml"}.items():
        found.plot(tmp_path / name)
        assert (tmp_path / name).read_bytes().startswith(start)


@pytest.mark.long
def test_each_method_gets_its_best_learning_rate_on_other_seeds() -> None:
    methods = {"sync": {}, "fixed": {"learning_rate": 0.02}}
    settings = {key: value for key, value in LINE.items() if key != "learning_rate"} | {"steps": 20}
    found = ps.compare(
        methods, "linear_regression", (X, Y), workers=[1] * 4, seeds=1, learning_rates=[1e-6, 0.1, 1e9], **settings
    )
    assert [run.learning_rate for run in found.runs] == [0.1, 0.02]
    assert all(run.updates == run.seconds == 20 for run in found.runs), "without a target, runs train to their end"
    assert "loss at the end" in str(found)


@pytest.mark.long
def test_a_wrong_setting_of_a_method_is_refused_by_its_name() -> None:
    with pytest.raises(ps.RequestError, match=r"odd: .*no argument 'quorom'"):
        ps.compare({"odd": {"quorom": 3}}, "linear_regression", (X, Y), workers=[1], seeds=1, progress=False)
    with pytest.raises(ps.RequestError, match="0 methods"):
        ps.compare({}, "linear_regression", (X, Y), workers=[1])
    with pytest.raises(ps.RequestError, match="'f1' is no built-in score"):
        ps.compare({"a": {}}, "linear_regression", (X, Y), workers=[1], watch="f1")
