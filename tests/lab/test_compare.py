"""A comparison reports what its simulated runs did, also if they never reach the target."""

from __future__ import annotations

import csv
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.lab.trials import pool
from paramserver.lab.trials.trial import Trial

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
        assert [updates for updates, _ in run.counts] == [*range(1, run.updates + 1)]
        assert run.counts[-1][1] == run.pushed_bytes > run.counts[0][1]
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
    assert [line.split("|")[4].strip() for line in lines[4:]] == ["never", "never"]
    assert [line.split("|")[5].strip() for line in lines[2:]] == ["1 of 1", "1 of 1", "0 of 1", "0 of 1"]
    found.to_csv(tmp_path / "runs.csv")
    with (tmp_path / "runs.csv").open() as file:
        assert [float(row["seconds"]) for row in csv.DictReader(file)] == [run.seconds for run in found.runs]
    pytest.importorskip("matplotlib")
    for name, start in {"a.png": b"\x89PNG", "a.pdf": b"%PDF", "a.svg": b"<?xml"}.items():
        found.plot(tmp_path / name)
        assert (tmp_path / name).read_bytes().startswith(start)


@pytest.mark.long
def test_each_method_gets_its_best_learning_rate_on_other_seeds(caplog: pytest.LogCaptureFixture) -> None:
    methods = {"sync": {}, "fixed": {"learning_rate": 0.02}}
    settings = {key: value for key, value in LINE.items() if key != "learning_rate"} | {"steps": 20}
    found = ps.compare(
        methods, "linear_regression", (X, Y), workers=[1] * 4, seeds=1, learning_rates=[1e-6, 0.1, 1e9], **settings
    )
    assert [run.learning_rate for run in found.runs] == [0.1, 0.02]
    assert all(run.updates == run.seconds == 20 for run in found.runs), "without a target, runs train to their end"
    assert "loss at the end" in str(found)
    assert "that was tried" not in caplog.text
    ps.compare(methods, "linear_regression", (X, Y), workers=4, seeds=1, learning_rates=[1e-6, 0.01], **settings)
    assert "sync: the best learning rate, 0.01, is the largest that was tried" in caplog.text


@pytest.mark.long
def test_a_wrong_setting_of_a_method_is_refused_by_its_name() -> None:
    with pytest.raises(ps.RequestError, match=r"odd: .*unknown setting 'quorom'"):
        ps.compare({"odd": {"quorom": 3}}, "linear_regression", (X, Y), workers=[1], seeds=1, progress=False)
    with pytest.raises(ps.RequestError, match="0 methods"):
        ps.compare({}, "linear_regression", (X, Y), workers=[1])
    with pytest.raises(ps.RequestError, match="'f1' is no built-in score"):
        ps.compare({"a": {}}, "linear_regression", (X, Y), workers=[1], watch="f1")


REMEMBERS = """
class Remembers:
    last = 0.0

    def aggregate(self, gradients, samples, rng):
        self.last = 0.9 * self.last + 0.1 * gradients.mean(axis=0)
        return self.last


one = Remembers()
"""


@pytest.mark.long
def test_no_run_inherits_the_state_of_another(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Tires(Line):
        calls = 0

        def loss_and_grad(self, params: dict[str, Any], batch: ps.Batch) -> tuple[float, dict[str, Any]]:
            self.calls += 1
            return super().loss_and_grad({"w": params["w"] + 1 / self.calls}, batch)

    monkeypatch.setattr(pool, "usable_cores", lambda: 1)
    (tmp_path / "mine.py").write_text(REMEMBERS)
    defined: dict[str, Any] = {"__name__": "__main__"}
    exec(REMEMBERS, defined)
    methods: dict[str, dict[str, Any]] = {
        "class": {"aggregate": defined["Remembers"]},
        "object": {"aggregate": defined["one"]},
        "named object": {"aggregate": "mine.py:one"},
        "model": {"model": Tires()},
    }
    found = ps.compare(methods, Line, (X, Y), workers=2, seeds=[1, 1], steps=5, base=tmp_path, **LINE)
    scores = [run.score for run in found.runs]
    assert scores == [scores[0]] * 6 + [scores[6]] * 2


@pytest.mark.long
def test_methods_get_the_same_optimizer_unless_they_name_one() -> None:
    methods: dict[str, dict[str, Any]] = {
        "sync": {},
        "async": {"mode": "async", "learning_rate": 0.1},
        "adam": {"optimizer": "adam"},
        "too slow": {"workers": [9, 9]},
    }
    found = ps.compare(
        methods, "linear_regression", [(X[:99], Y[:99]), (X[99:], Y[99:])], workers=2, seeds=1, max_seconds=3
    )
    assert [run.optimizer for run in found.runs] == ["sgd", "sgd", "adam", "sgd"]
    assert "ended before its first update" in found.runs[-1].reason


def run_with(method: str, *scores: float, seconds: float = 1.0) -> Trial:
    """Return a run with a score after every two updates, which take `seconds` and 100 bytes."""
    numbers = range(1, len(scores) + 1)
    curve, counts = [*zip([n * seconds for n in numbers], scores, strict=True)], [(2 * n, 100 * n) for n in numbers]
    total = curve[-1][0] if math.isfinite(scores[-1]) else math.inf
    return Trial(method, 0, 0.1, total, counts[-1][0], 0, 0, counts[-1][1], scores[-1], 0, "", curve, counts=counts)


@pytest.mark.parametrize(
    ("x", "places", "medians", "highest"),
    [
        ("updates", [2, 4, 6], [8, 5, 4], [9, 6, 5]),
        ("bytes", [100, 200, 300], [8, 5, 4], [9, 6, 5]),
        ("seconds", [2, 3, 4, 6], [6, 5, 5, 4], [9, 7, 5, 5]),
    ],
)
def test_the_plot_has_the_median_and_a_band(x: Any, places: list[int], medians: list[int], highest: list[int]) -> None:
    runs = [run_with("a", 8, 6, 2), run_with("a", 7, 5), run_with("a", 9, 5, 4, seconds=2)]
    (axes,) = ps.Comparison(runs, None, "loss").plot(x=x).axes
    (line,), (band,) = axes.lines, axes.collections
    assert ([*line.get_xdata()], [*line.get_ydata()]) == (places, medians)
    corners = band.get_paths()[0].vertices
    assert [corners[corners[:, 0] == place, 1].max() for place in places] == highest
    assert corners[:, 1].min() == 2


def test_runs_that_diverge_hide_no_others() -> None:
    runs = [run_with("calm", 3, 2), run_with("wild", 1e9, 1e30, math.inf)]
    (axes,) = ps.Comparison(runs, None, "loss").plot().axes
    assert axes.get_ylim() == pytest.approx((2, 3), abs=0.1)
    assert axes.get_legend().get_texts()[1].get_text() == "wild (off the scale)"
    with pytest.raises(ps.RequestError, match="x is 'epochs'; one of 'seconds', 'updates', 'bytes' is expected"):
        ps.Comparison(runs, None, "loss").plot(x="epochs")  # type: ignore[arg-type]


def test_the_table_says_that_a_method_has_failed() -> None:
    table = str(ps.Comparison([run_with("calm", 0.5, 0.9), run_with("wild", 0.5, -math.inf)], None, "accuracy"))
    cells = [[cell.strip() for cell in line.split("|")[4:-1]] for line in table.splitlines()[2:]]
    assert cells == [["0.9 (0.9 to 0.9)", "4", "200"], ["failed", "", ""]]
